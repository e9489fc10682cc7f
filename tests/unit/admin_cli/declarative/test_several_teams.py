"""Several files, directories and documents, `--owner`, and the deletion of teams."""

from __future__ import annotations

import random

import pytest

from acme_manager.admin_cli.declarative import server_check
from acme_manager.admin_cli.declarative.mistakes import InvalidFile
from acme_manager.admin_cli.declarative.sources import read_declarations
from acme_manager.admin_cli.messages.errors import InvalidInput
from acme_manager.domain.certificates.certificate import Certificate
from tests.unit.admin_cli.declarative.site import open_site
from tests.unit.server.services.harness import token_params


def describe_team(owner, *token_names):
    tokens = ", ".join(f"{{owner: {owner}, name: {name}, scope: [read]}}" for name in token_names)
    return f"version: 1\nteams: [{{owner: {owner}}}]\ntokens: [{tokens}]\n"


def write_files(directory, text_by_name):
    for name, text in text_by_name.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def read_teams(*paths, prune=True):
    return [team.settings["owner"] for team in read_declarations(list(map(str, paths)), prune=prune)["teams"]]


def test_files_directories_and_documents_are_read_together_and_once(tmp_path, capsys):
    files = {
        "teams/a.yml": f"---\n{describe_team('a')}---\n# empty\n---\n{describe_team('b')}---\n",
        "teams/deep/c.YAML": describe_team("c"),
        "teams/e.json": '{"version": 1, "teams": [{"owner": "e"}]}',
        "teams/README.md": describe_team("example"),
        "teams/.gitlab-ci.yml": "plan: {script: []}",
        "other.txt": describe_team("other"),
    }
    write_files(tmp_path, files)
    (tmp_path / "teams/loop").symlink_to(tmp_path / "teams")
    (tmp_path / "teams/link.yml").symlink_to("a.yml")
    assert read_teams(tmp_path / "teams", tmp_path / "other.txt", tmp_path / "teams/a.yml") == [*"abce", "other"]
    note = capsys.readouterr().err
    assert "README.md" in note
    assert ".gitlab-ci.yml" in note


@pytest.mark.parametrize("name", ["b.yam", "b", ".b.yml", "b.yml.off", "empty.yml", "submodule", "link", "only"])
def test_nothing_is_pruned_because_of_an_entry_that_is_not_read(tmp_path, name):
    if name != "only":
        write_files(tmp_path, {"a.yml": describe_team("a")})
    if name == "link":
        (tmp_path / name).symlink_to("missing")
    elif name in {"submodule", "only"}:
        (tmp_path / name).mkdir()
    else:
        (tmp_path / name).write_text("" if name == "empty.yml" else describe_team("b"))
    with pytest.raises(InvalidInput, match="no resource files" if name == "only" else f"{tmp_path}/{name}"):
        read_teams(tmp_path)


def test_empty_path_is_not_the_current_directory():
    with pytest.raises(InvalidInput, match="is empty"):
        read_teams("")


def test_mistakes_of_all_files_are_reported(tmp_path):
    write_files(tmp_path, {"a.yml": "version: 1\nteam: []\n", "b.yml": "version: 1\n---\nversion: 1\ntoken: []\n"})
    with pytest.raises(InvalidFile, match="2 files have 2 mistakes") as caught:
        read_teams(tmp_path)
    assert [mistake[:2] for mistake in caught.value.mistakes] == [(f"{tmp_path}/a.yml", 2), (f"{tmp_path}/b.yml", 4)]


@pytest.mark.exhaustive
async def test_team_changes_and_prunes_only_its_own_resources(tmp_path):
    generator = random.Random(1)
    expected = {"web": ["a"], "shop": ["a"], "pay": ["a"]}
    async with open_site() as site:
        write_files(tmp_path, {f"{owner}.yml": describe_team(owner, "a") for owner in expected})
        await site.apply(None, "-f", str(tmp_path), "--prune")
        for _ in range(6):
            options = []
            for owner in generator.sample(sorted(expected), generator.randint(1, 2)):
                expected[owner] = generator.sample("abc", generator.randint(0, 2))
                write_files(tmp_path, {f"{owner}.yml": describe_team(owner, *expected[owner])})
                options += ["-f", str(tmp_path / f"{owner}.yml"), "--owner", owner]
            await site.apply(None, *options, "--prune")
            assert {(token.username, token.token_name) for token in site.services.access.tokens.list_tokens()} == {
                (owner, name) for owner, names in expected.items() for name in names
            }
            assert set(site.services.access.teams.list_teams()) == set(expected)

        exported = (await site.run("export", None, "--owner", "web")).stdout
        assert "apply -f FILE --owner web\n" in exported
        assert "shop" not in exported
        assert await site.run("diff", exported, "--owner", "web", "--prune") == (0, "No changes.\n", "")

        outside = await site.run("apply", None, "-f", str(tmp_path), "--owner", "web", "--yes")
        assert outside.exit_code == 2
        assert "shop.yml:2: teams[0].owner: the owner 'shop' is outside the limit" in outside.stderr
        for command, text in (("export", None), ("diff", describe_team("web"))):
            unknown = await site.run(command, text, "--owner", "web", "--owner", "shpo")
            assert (unknown.exit_code, unknown.stdout) == (2, "")
            assert "Did you mean 'shop'?" in unknown.stderr
        twice = await site.run("diff", describe_team("web"), "-f", str(tmp_path))
        assert f"{tmp_path}/web.yml:2: teams[0]: the team web is declared twice, first at <stdin>:2" in twice.stderr


@pytest.mark.exhaustive
async def test_no_token_outlives_its_pruned_team():
    async with open_site() as site:
        await site.apply(describe_team("web", "ci"))
        unnamed, _ = await site.services.access.tokens.create_token(token_params(username="web"))
        host, _ = await site.services.access.tokens.create_token(
            token_params(username="web"), (Certificate(owner="web", name="a").ref,)
        )
        declared_token = describe_team("web", "ci").replace("[{owner: web}]", "[]")
        refused = await site.run("apply", declared_token, "--prune", "--yes")
        assert refused.exit_code == 2
        assert "would lose the team's limits" in refused.stderr

        changes = await site.apply("version: 1\nteams: []\n", "--prune")

        assert set(changes) == {"web/ci", f"web/{unnamed.id}", f"web/{host.id}", "web"}
        assert not site.services.access.tokens.list_tokens()


async def test_plan_notes_a_new_owner_without_a_team():
    async with open_site() as site:
        await site.apply(describe_team("web"))
        text = describe_team("shop", "ci") + "certificates: [{owner: wbe, name: www, issuer: test, domain: a.example}]"
        shown = (await site.run("diff", text)).stdout
        assert "+ certificate wbe/www (the owner 'wbe' is new, and has no team; did you mean 'web'?)\n" in shown
        assert "+ token shop/ci\n" in shown


@pytest.mark.exhaustive
async def test_large_input_is_sent_in_parts_or_refused_with_its_line(monkeypatch):
    async with open_site() as site:
        result = await site.run("diff", f"version: 1\nteams:\n  - owner: a\n    contact: {'a' * 600_000}\n")
        assert result.exit_code == 2
        assert "<stdin>:4: teams[0].contact: is too large: a team can have up to 500 KiB" in result.stderr

        monkeypatch.setattr(server_check, "_MAX_BATCH_DECLARATIONS", 2)
        monkeypatch.setattr("acme_manager.server.api.declarations._MAX_DECLARATIONS_PER_LIST", 2)
        text = "---\n".join(describe_team(owner, "a", "b", "c") for owner in ("web", "shop", "pay"))
        assert (await site.run("diff", text)).stdout.endswith("Plan: 12 to create.\n")
        limited = await site.run("diff", text.replace("{owner: web}", "{owner: web, max_token_days: 1}"), "--json")
        assert [mistake["path"] for mistake in limited.json()["mistakes"]] == [
            f"tokens[{position}].duration" for position in range(3)
        ]


@pytest.mark.exhaustive
async def test_owner_can_be_omitted_until_there_are_several_owners():
    text = "version: 1\ncertificates: [{name: www, issuer: test, domain: a.example}]\n"
    async with open_site() as site:
        assert "owner" not in (await site.run("diff", text)).stdout
        assert "owner: is missing" in (await site.run("diff", text + "teams: [{owner: web}]")).stderr
        await site.apply(text)
        assert site.services.access.owners.list_owners() == {"default"}
        await site.apply(describe_team("web"))
        assert "owner: is missing" in (await site.run("diff", text)).stderr
        assert "+ certificate web/www" in (await site.run("diff", text, "--owner", "web")).stdout
