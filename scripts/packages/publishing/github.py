"""Creates a release on GitHub with gh. The release remains a draft until all its files are uploaded."""

from __future__ import annotations

import json
from pathlib import Path

from scripts.packages.publishing.programs import PublishError, run_program


class GitHubRelease:
    """The release of one tag in the repository OWNER/NAME."""

    def __init__(self, repository: str, tag: str) -> None:
        self._repository = repository
        self._tag = tag

    def check_unpublished(self) -> None:
        """Raise PublishError if the tag has a published release."""
        if False in self._fetch_draft_flags():
            raise PublishError(f"{self._tag} is already published, and is never overwritten. Release a new version")

    def upload_draft(self, folder: Path) -> None:
        """Upload a folder's files to the tag's draft, which a failed run may have created, and verify the result."""
        self.check_unpublished()
        if not self._fetch_draft_flags():
            self._run_release_command("create", "--draft", "--verify-tag", "--notes=")
        files = sorted(folder.iterdir())
        self._run_release_command("upload", "--clobber", *files)
        assets = json.loads(self._run_release_command("view", "--json=assets"))["assets"]
        uploaded = {(asset["name"], asset["size"]) for asset in assets if asset["state"] == "uploaded"}
        expected = {(file.name, file.stat().st_size) for file in files}
        if uploaded != expected:
            names = ", ".join(sorted({name for name, _ in uploaded ^ expected}))
            raise PublishError(f"the draft differs from the build in {names}. Delete the draft, and run this job again")

    def publish(self, title: str, notes: str) -> None:
        """Make the draft visible."""
        self._run_release_command("edit", "--draft=false", f"--title={title}", "--notes-file=-", stdin=notes)

    def _fetch_draft_flags(self) -> list[bool]:
        """Return for each release of the tag whether it is a draft. Only a token that can write sees drafts."""
        query = f".[] | select(.tag_name == {json.dumps(self._tag)}) | .draft"
        output = run_program("gh", "api", "--paginate", f"repos/{self._repository}/releases", f"--jq={query}")
        return [json.loads(line) for line in output.split()]

    def _run_release_command(self, command: str, *arguments: str | Path, stdin: str = "") -> str:
        return run_program("gh", "release", command, self._tag, f"--repo={self._repository}", *arguments, stdin=stdin)
