"""A person who maintains nginx's site files, and remembers every line. Uses no code of the product."""

from __future__ import annotations

from itertools import count
from typing import NamedTuple


class SiteFile(NamedTuple):
    """What the person has written to one file."""

    names: tuple[str, ...]
    rules: tuple[bytes, ...] = ()

    @property
    def name_line(self):
        return f"  server_name {' '.join(self.names)};\n".encode()

    @property
    def lines(self):
        """The lines. nginx rejects a second copy of the file, because of the upstream."""
        upstream = f"upstream backend_{self.names[0]} {{ server 127.0.0.1:9; }}\n".encode()
        return [b"# caf\xe9\n", upstream, b"server {\n", b"  listen 80;\n", self.name_line, *self.rules, b"}\n"]


class SiteOwner:
    """`files` are the saved files by name, and `loaded_files` are those of the person's last reload."""

    def __init__(self, folder, random, reload_web_server):
        self.folder = folder
        self.files = {}
        self.loaded_files = {}
        self.published_names = set()  # of all reloads
        self.has_saved_since_reload = False
        self._random = random
        self._reload_web_server = reload_web_server
        self._numbers = count(1)
        self._overwritten_sites = set()

    def act(self):
        """Change one file, and return what was done."""
        if not self.files:
            return self.add_site()
        # The newest site is the one that the agent most likely works on.
        file_name = self._random.choice([*self.files, *[next(reversed(self.files))] * len(self.files)])
        action = self._random.choice(
            [None, None, self._add_rule, self._add_rule, self._add_name, self._overwrite, self._rename, self._delete]
        )
        if action is None:
            return self.add_site()
        action(file_name)
        self.has_saved_since_reload = True
        return f"{action.__name__.strip('_')} {file_name}"

    def add_site(self):
        name = f"site{next(self._numbers)}.test"
        self.files[f"{name}.conf"] = site = SiteFile((name,))
        (self.folder / f"{name}.conf").write_bytes(b"".join(site.lines))
        self.has_saved_since_reload = True
        return f"add_site {name}"

    def reload(self):
        self._reload_web_server()
        self.loaded_files = dict(self.files)
        self.published_names.update(name for site in self.files.values() for name in site.names)
        self.has_saved_since_reload = False

    def require_own_text(self):
        """Check that the folder has exactly the person's files, each with all of the person's lines in their order."""
        assert {file.name for file in self.folder.iterdir()} == self.files.keys()
        for file_name, site in self.files.items():
            remaining_lines = iter((self.folder / file_name).read_bytes().splitlines(keepends=True))
            assert all(line in remaining_lines for line in site.lines), f"{file_name} has lost text"

    def _add_rule(self, file_name):
        site = self.files[file_name]
        rule = self._create_rule()
        self._save(file_name, site._replace(rules=(rule, *site.rules)), site.name_line, site.name_line + rule)

    def _add_name(self, file_name):
        site = self.files[file_name]
        changed = site._replace(names=(*site.names, f"alias{next(self._numbers)}.test"))
        self._save(file_name, changed, site.name_line, changed.name_line)

    def _overwrite(self, file_name):
        """Save a new version without the agent's lines. The agent gives up on a site that keeps losing them."""
        site = self.files[file_name]
        if site.names[0] in self._overwritten_sites:
            self._add_rule(file_name)
            return
        self._overwritten_sites.add(site.names[0])
        self.files[file_name] = site._replace(rules=(self._create_rule(), *site.rules))
        (self.folder / file_name).write_bytes(b"".join(self.files[file_name].lines))

    def _rename(self, file_name):
        new_name = f"renamed{next(self._numbers)}.conf"
        (self.folder / file_name).rename(self.folder / new_name)
        self.files[new_name] = self.files.pop(file_name)

    def _delete(self, file_name):
        (self.folder / file_name).unlink()
        del self.files[file_name]

    def _create_rule(self):
        return f"  add_header X-Edit {next(self._numbers)};\n".encode()

    def _save(self, file_name, site, old_line, new_lines):
        file = self.folder / file_name
        file.write_bytes(file.read_bytes().replace(old_line, new_lines))
        self.files[file_name] = site
