"""The samples of all declared collections, loaded from the folder `samples`."""

from importlib import import_module
from pathlib import Path

SAMPLES = [
    sample
    for path in sorted(Path(__file__).with_name("samples").glob("*.py"))
    for sample in import_module(f"tests.unit.server.services.collections.samples.{path.stem}").SAMPLES
]
