"""The precompiler, which depends on pytest's private functions."""

from __future__ import annotations

from pathlib import Path

import pytest
from _pytest.assertion import rewrite

from tests.runner.precompiler import compile_test_modules


@pytest.mark.filterwarnings("ignore")
def test_only_modules_without_errors_and_warnings_are_cached(
    tmp_path: Path, pytestconfig: pytest.Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    correct_module = tmp_path / "test_correct.py"
    correct_module.write_text("number = 1\nassert number == 2")
    (tmp_path / "test_syntax_error.py").write_text("assert")
    (tmp_path / "test_warning.py").write_text("assert (False, 'always true')")
    monkeypatch.setattr(pytestconfig, "args", [str(tmp_path)])

    compile_test_modules(pytestconfig)

    (cache_file,) = rewrite.get_cache_dir(correct_module).iterdir()
    with pytest.raises(AssertionError, match="assert 1 == 2"):
        exec(rewrite._read_pyc(correct_module, cache_file), {})
