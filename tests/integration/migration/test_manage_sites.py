"""Runs the manual's page "Manage sites" on hosts that were migrated from certbot, against a validating CA."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import trio

from scripts.support.markdown_pages import blocks
from tests.integration.machines import SETTLE_TIMEOUT_SECONDS, Machine
from tests.integration.migration.lab import ZONE, Lab, add_nginx_site, open_lab, run_on
from tests.integration.migration.site_owner import (
    EXIT_INCOMPLETE,
    SYNC,
    UNDO,
    add_site,
    confirm_next_proposal,
    disable_site,
    enroll,
    expect_current_certificates,
    expect_nothing_changed,
    find_certificate,
    get_site_file,
    list_certificates,
    list_installed_uids,
    observe,
    point_name,
    renew_and_wait,
    set_site_names,
    set_up_certbot_site,
    sync_as_script,
    wait_for_https,
)
from tests.integration.site import eventually
from tests.support import closing_check
from tests.support.manual import output_matches, steps
from tests.support.namespace_hosts import why_no_hosts
from tests.support.program import find_program

pytestmark = pytest.mark.starts_first

PAGE = "docs/getting-started/manage-sites.md"
MAIN, SHOP, BLOG, DENTIST, LAWYER, TEMPLATED = (
    f"{label}.{ZONE}" for label in ("www", "shop", "blog", "dentist", "lawyer", "templated")
)
RESTART_AGENT = "systemctl daemon-reload; systemctl restart acme-manager-client"
QUESTION = "Make these changes?"
LINKS = f"/var/lib/acme-manager-client/certificates/sites/{TEMPLATED}"


def list_examples(heading: str, language: str):
    return [
        block for block in blocks(PAGE) if (block.heading, block.language, block.run) == (heading, language, "tested")
    ]


async def follow_page(machine: Machine, heading: str, number: int = 0, *, questions: int = 1) -> None:
    """Run a section's command on a terminal, and compare the output with the page."""
    (step,) = steps(list_examples(heading, "console")[number])
    command = step.command.strip().removeprefix("sudo ")
    output = await trio.to_thread.run_sync(machine.run_on_terminal, command, abandon_on_cancel=True)
    output = output.replace("\r", "")
    assert output_matches(step.output, output), output
    assert output.count(QUESTION) == questions, output


async def test_certificates_follow_the_sites_with_one_command(tmp_path: Path) -> None:
    for program in ("systemd-nspawn", "certbot", "nginx"):
        find_program(program)
    if reason := why_no_hosts():
        pytest.skip(reason)
    async with open_lab(
        tmp_path, ("web-1", "web-2"), common={"server_managed_keys": False}, preloads_agent=True, saves_cpu_time=True
    ) as lab:
        first, second = lab.machines.values()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(migrate_from_certbot, lab, first, MAIN, SHOP)
            nursery.start_soon(migrate_from_certbot, lab, second, BLOG)
        with observe(lab, first, MAIN).expect_no_failed_handshake():
            with expect_nothing_changed(lab, first):
                assert "Nothing to change" in await run_on(first, SYNC)
            await add_and_remove_site(lab, first)
            with observe(lab, first, SHOP).expect_no_failed_handshake():
                await restore_old_site_file(lab, first)
            await try_to_get_name_of_other_host(lab, first, second)
            await move_site(lab, first, second)
            await sync_while_nginx_is_stopped(lab, second)
            await rebuild_and_retire(lab, second)
            await use_templates(lab, first)
            await clone_host(lab, first, second)
            await renew_and_wait(lab, first, [MAIN, TEMPLATED])
        await closing_check.run_now()
        assert list_certificates(lab).keys() == {frozenset([MAIN]), frozenset([TEMPLATED])}
        assert list_alerts(lab) == []
        await lock_out_and_enroll_again(lab, first)
        await make_staging_copy(lab, first, second)
        await follow_sites_automatically(lab, first)


def list_alerts(lab: Lab):
    return [alert for alert in lab.server.read_api("/alerts") if alert["severity"] != "info"]


def read_served_serial(lab: Lab, machine: Machine, name: str) -> int:
    (serial,) = observe(lab, machine, name).read_serials().values()
    return serial


def list_serials(lab: Lab, name: str) -> set[int]:
    return {int(item["serial"], 16) for item in lab.server.read_api("/certificates") if name in item["names"]}


async def follow_sites_automatically(lab: Lab, machine: Machine) -> None:
    """Add sites without a command. `tests/integration/automatic` covers failures, and a whole year."""
    excluded, late = f"internal.{ZONE}", f"late.{ZONE}"
    await follow_page(machine, "Turn on automatic sync", questions=0)
    await lab.publish(machine, DENTIST, excluded)
    add_nginx_site(machine, excluded, directives="    # acme-manager: ignore\n")
    add_nginx_site(machine, late)
    excluded_text = get_site_file(machine, excluded).read_text()
    (site,) = list_examples("Add a site", "nginx")
    get_site_file(machine, DENTIST).write_text(site.text)
    machine.run(f"ln -s ../sites-available/{DENTIST} /etc/nginx/sites-enabled/; systemctl reload nginx")
    await wait_for_https(machine, DENTIST)

    await follow_page(machine, "Add a site", questions=0)
    assert get_site_file(machine, DENTIST).read_text() == site.text
    assert frozenset([DENTIST]) not in list_certificates(lab)
    await lab.publish(machine, late)
    machine.run("systemctl kill --kill-who=main --signal=USR1 acme-manager-client")  # saves the wait for the next poll
    await wait_for_https(machine, late)
    await run_on(machine, f"{SYNC} --no-automatic")
    assert get_site_file(machine, DENTIST).read_text() == site.text
    assert get_site_file(machine, excluded).read_text() == excluded_text
    await sync_as_script(machine, DENTIST)
    expect_current_certificates(lab, machine, DENTIST, late)


async def migrate_from_certbot(lab: Lab, machine: Machine, *names: str) -> None:
    for name in names:
        await set_up_certbot_site(lab, machine, name)
    machine.run("cp -r /etc/nginx/sites-available /root/old-sites")
    await enroll(lab, machine, "--allow-sync")


async def add_and_remove_site(lab: Lab, machine: Machine) -> None:
    www = f"www.{DENTIST}"
    (site,) = list_examples("Add a site", "nginx")
    get_site_file(machine, DENTIST).write_text(site.text)
    machine.run(f"ln -s ../sites-available/{DENTIST} /etc/nginx/sites-enabled/; systemctl reload nginx")
    await lab.publish(machine, DENTIST)
    with expect_nothing_changed(lab, machine):
        assert (await sync_as_script(machine, "--dry-run"))["changed"]
    await follow_page(machine, "Run sync manually")
    expect_current_certificates(lab, machine, DENTIST)
    redirect = machine.run(f"curl -s -o /dev/null -w '%{{redirect_url}}' http://{DENTIST}/page?query")
    assert redirect.strip() == f"https://{DENTIST}/page?query"
    uids = list_installed_uids(machine)
    site_lines = get_site_file(machine, DENTIST).read_text()

    with observe(lab, machine, DENTIST).expect_no_failed_handshake():
        set_site_names(machine, DENTIST, DENTIST, www)
        with expect_nothing_changed(lab, machine):  # the name is not in DNS yet
            result = await sync_as_script(machine)
        assert (result["changed"], result["notices"][0]["subjects"]) == (False, [www])
        await lab.publish(machine, www)
        await follow_page(machine, "Add a name")
    expect_current_certificates(lab, machine, DENTIST, www)

    with observe(lab, machine, www).expect_no_failed_handshake():
        set_site_names(machine, DENTIST, www)
        with expect_nothing_changed(lab, machine):
            assert not (await sync_as_script(machine))["changed"], "--yes only adds"
        reader = machine.file("/etc/mailer.conf")
        reader.write_text("certificate = " + re.findall(r"ssl_certificate (\S+);", site_lines)[0])
        with expect_nothing_changed(lab, machine):
            assert "/etc/mailer.conf" in json.dumps(await sync_as_script(machine, "--prune"))
        reader.unlink()
        await follow_page(machine, "Remove a name")
        renamed = find_certificate(lab, www)
        assert (renamed["names"], renamed["id"].rpartition("/")[2]) == ([www], www)
        assert list_installed_uids(machine) == uids
        assert get_site_file(machine, DENTIST).read_text() == site_lines.replace(f"name {DENTIST};", f"name {www};")
        await closing_check.run_now()
        await renew_and_wait(lab, machine, [www])

    disable_site(machine, DENTIST)
    await follow_page(machine, "Remove a site")
    assert frozenset([www]) not in list_certificates(lab)
    await run_on(machine, UNDO)

    async def is_installed_again() -> bool:  # by the agent's service, which the undo has restarted
        return list_installed_uids(machine) == uids

    await eventually(is_installed_again, SETTLE_TIMEOUT_SECONDS)
    assert find_certificate(lab, www)
    await rename_site(lab, machine)
    assert (await sync_as_script(machine, "--prune"))["changed"]
    await closing_check.run_now()


async def rename_site(lab: Lab, machine: Machine) -> None:
    """Enable the removed site under another name, first with paths that a search and replace has broken.

    The owner forgets to reload nginx, so the default site answers for the name until `sync` reloads.
    """
    name = f"vet.{ZONE}"
    await lab.publish(machine, name)
    site = get_site_file(machine, DENTIST)
    renamed = re.sub(r"server_name [^;]+;", f"server_name {name};", site.read_text())
    site.write_text(renamed.replace(DENTIST, name))
    machine.run(f"ln -s ../sites-available/{DENTIST} /etc/nginx/sites-enabled/")
    assert "remove its TLS lines" in await run_on(machine, f"{SYNC} --yes 2>&1", exit_code=1)
    site.write_text(renamed)
    result = await sync_as_script(machine, "--prune")
    outcomes = [(item["action"], item["state"]) for item in result["certificates"]]
    assert outcomes == [("order", "done"), ("remove", "done")]
    expect_current_certificates(lab, machine, name)
    disable_site(machine, DENTIST)


@contextmanager
def stopped_agent_service(machine: Machine) -> Iterator[None]:
    """Replace the agent's service with a program that answers no request, because the commands start the service."""
    drop_in = machine.file("/etc/systemd/system/acme-manager-client.service.d/stopped.conf")
    drop_in.parent.mkdir(exist_ok=True)
    drop_in.write_text("[Service]\nType=simple\nWatchdogSec=0\nExecStart=\nExecStart=/bin/sleep infinity\n")
    machine.run(RESTART_AGENT)
    yield
    drop_in.unlink()
    machine.run(RESTART_AGENT)


async def restore_old_site_file(lab: Lab, machine: Machine) -> None:
    """Restore the file from before the migration, and let certbot add a name. Then undo the repair, and repeat it."""
    extra = f"outlet.{ZONE}"
    await lab.publish(machine, extra)
    machine.run(f"cp /root/old-sites/{SHOP} /etc/nginx/sites-available/")
    set_site_names(machine, SHOP, SHOP, extra)
    await run_on(machine, f"certbot --nginx --expand -d {SHOP},{extra}")
    with observe(lab, machine, extra).expect_no_failed_handshake():
        await follow_page(machine, "Restore an old site file")
        expect_current_certificates(lab, machine, SHOP, extra)
        await closing_check.run_now()
        await run_on(machine, UNDO)
        assert find_certificate(lab, SHOP)["names"] == [SHOP]
        with stopped_agent_service(machine):
            assert (await sync_as_script(machine))["changed"]
            expect_current_certificates(lab, machine, SHOP, extra)
            await run_on(machine, UNDO)
            assert find_certificate(lab, SHOP)["names"] == [SHOP]
        assert (await sync_as_script(machine))["changed"]
        await renew_and_wait(lab, machine, [SHOP, extra])
    await point_name(lab, extra, None)  # the customer gives the name up
    with expect_nothing_changed(lab, machine):
        result = await sync_as_script(machine, "--prune")
    assert [notice["subjects"] for notice in result["notices"]] == [[extra]], result
    set_site_names(machine, SHOP, SHOP)
    result = await sync_as_script(machine, "--prune")
    assert [item["dropped_names"] for item in result["certificates"]] == [[extra]], result
    assert "autorenew = False" in machine.file(f"/etc/letsencrypt/renewal/{SHOP}.conf").read_text()


async def try_to_get_name_of_other_host(lab: Lab, owner: Machine, other: Machine) -> None:
    """Give a host sites for names that point to another enrolled host, whose relay would answer the CA."""
    alias = f"alias.{MAIN}"
    await lab.publish(owner, LAWYER, alias)
    set_site_names(owner, MAIN, MAIN, LAWYER, alias)
    add_site(other, LAWYER)
    set_site_names(other, BLOG, BLOG, alias)
    assert not (await sync_as_script(other))["certificates"], "the new site only gets the route"
    with expect_nothing_changed(lab, other):
        result = await sync_as_script(other)
    assert not result["changed"]
    assert {name for notice in result["notices"] for name in notice["subjects"]} == {LAWYER, alias}
    await point_name(lab, LAWYER, other)
    await sync_as_script(other, f"--propose --no-wait {LAWYER}", exit_code=EXIT_INCOMPLETE)
    await lab.run_admin_cli("host", "decline", other.name)
    result = await sync_as_script(other)
    assert [item["state"] for item in result["certificates"]] == ["skipped"], "the permission overtakes no decision"
    disable_site(other, LAWYER)
    set_site_names(other, BLOG, BLOG)
    assert (await sync_as_script(other))["changed"], "the route of the site that has waited is removed"
    set_site_names(owner, MAIN, MAIN)


async def move_site(lab: Lab, old: Machine, new: Machine) -> None:
    with observe(lab, old, SHOP).expect_no_failed_handshake():
        add_site(new, SHOP)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(confirm_next_proposal, lab, new)
            await follow_page(new, "Move a site", questions=0)
    serial = read_served_serial(lab, new, SHOP)
    assert list_serials(lab, SHOP) - {read_served_serial(lab, old, SHOP)} == {serial}
    for certificate in lab.server.read_api("/certificates"):
        if SHOP in certificate["names"]:
            await lab.run_admin_cli("certificate", "renew", certificate["id"], "--dry-run")
    assert [alert for alert in list_alerts(lab) if SHOP in alert["title"]] == []
    with observe(lab, new, SHOP).expect_no_failed_handshake():
        await point_name(lab, SHOP, new)
        disable_site(old, SHOP)
        await follow_page(old, "Move a site", 1)
        assert list_serials(lab, SHOP) == {serial}
        await renew_and_wait(lab, new, [SHOP])
    await closing_check.run_now()


async def sync_while_nginx_is_stopped(lab: Lab, machine: Machine) -> None:
    machine.run("systemctl stop nginx")
    with expect_nothing_changed(lab, machine):
        for arguments in ("", "--files-only"):
            result = await sync_as_script(machine, arguments, exit_code=EXIT_INCOMPLETE)
            (notice,) = result["notices"]
            assert notice["message"].startswith("nginx is not running")
    machine.run("systemctl start nginx")  # fails if the relay has taken port 80


async def rebuild_and_retire(lab: Lab, machine: Machine) -> None:
    names = [BLOG, SHOP]
    uids = list_installed_uids(machine)
    machine.run("""
systemctl disable --now acme-manager-client
rm -r /etc/acme-manager/* /var/lib/acme-manager-client /etc/nginx/acme-manager /etc/letsencrypt/live /var/www/*.com
rm -r /etc/nginx/sites-*/*.com /etc/letsencrypt/renewal
""")
    for name in names:
        add_site(machine, name)
    (example,) = list_examples("Rebuild a host", "bash")
    remove_command, add_command = (line.split() for line in example.text.splitlines())
    await lab.run_admin_cli(*remove_command[1:])
    await enroll(lab, machine, *add_command[3:])
    assert list_installed_uids(machine) == uids
    with observe(lab, machine, *names).expect_no_failed_handshake():  # this time, the host keeps its files
        await lab.run_admin_cli(*remove_command[1:])
        await enroll(lab, machine, *add_command[3:])
        assert list_installed_uids(machine) == uids
        expect_current_certificates(lab, machine, *names)
    await renew_and_wait(lab, machine, names)
    await closing_check.run_now()

    for name in names:
        disable_site(machine, name)
    result = await sync_as_script(machine, "--prune")
    for command in re.findall(r"`acme-manager (certificate delete [^`]+)`", json.dumps(result)):
        await lab.run_admin_cli(*command.split(), "--yes")
    machine.run("systemctl stop acme-manager-client")
    (example,) = list_examples("Retire a host", "bash")
    await lab.run_admin_cli(*example.text.split()[1:])


async def clone_host(lab: Lab, original: Machine, clone: Machine) -> None:
    """Give a clone one certificate with an install command, and the other with `sync`. Then retire the clone."""
    await copy_host(original, clone)
    site_files = [get_site_file(clone, name) for name in (MAIN, TEMPLATED)]
    site_texts = [file.read_text() for file in site_files]
    with observe(lab, clone, MAIN, TEMPLATED).expect_no_failed_handshake():
        await enroll(lab, clone, "--allow-sync", skip=TEMPLATED)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(confirm_next_proposal, lab, clone)
            await sync_as_script(clone, "--files-only")
    for name in (MAIN, TEMPLATED):
        serials = [read_served_serial(lab, machine, name) for machine in (original, clone)]
        assert sorted(serials) == sorted(list_serials(lab, name))
    assert [file.read_text() for file in site_files] == site_texts
    assert not (await sync_as_script(clone))["changed"]
    await retire_clone(lab, clone)


async def make_staging_copy(lab: Lab, original: Machine, clone: Machine) -> None:
    """Rename a clone's site before the install command. The clone stays independent after an undo."""
    name = f"staging.{ZONE}"
    await copy_host(original, clone)
    await lab.publish(clone, name)
    set_site_names(clone, MAIN, name)
    await enroll(lab, clone, "--allow-sync")
    assert list_serials(lab, name) == {read_served_serial(lab, clone, name)}
    assert list_serials(lab, MAIN) == {read_served_serial(lab, original, MAIN)}
    assert "The agent keeps its token" in await run_on(clone, UNDO)
    (certificate,) = (item for item in lab.server.read_api("/certificates") if name in item["names"])
    await lab.run_admin_cli("certificate", "renew", certificate["id"])

    async def is_renewal_served() -> bool:
        return list_serials(lab, name) == {read_served_serial(lab, clone, name)}

    await eventually(is_renewal_served, SETTLE_TIMEOUT_SECONDS)
    await retire_clone(lab, clone)


async def copy_host(original: Machine, clone: Machine) -> None:
    for folder in ("/etc/nginx", "/etc/acme-manager", "/var/lib/acme-manager-client", "/etc/letsencrypt"):
        clone.run(f"rm -rf {folder}")
        await trio.run_process(["cp", "-a", original.file(folder), clone.file(folder)])
    clone.run("systemctl reload nginx")


async def retire_clone(lab: Lab, clone: Machine) -> None:
    disable_site(clone, MAIN)
    disable_site(clone, TEMPLATED)
    await sync_as_script(clone, "--files-only --prune")
    clone.run("systemctl stop acme-manager-client")
    await lab.run_admin_cli("host", "remove", clone.name, "--yes")


async def lock_out_and_enroll_again(lab: Lab, machine: Machine) -> None:
    await lab.run_admin_cli("host", "lock-out", machine.name, "--yes")

    async def are_certificates_deleted() -> bool:
        return not list_certificates(lab)

    await eventually(are_certificates_deleted, SETTLE_TIMEOUT_SECONDS)
    with observe(lab, machine, MAIN).expect_no_failed_handshake():
        await enroll(lab, machine, "--allow-sync")
    expect_current_certificates(lab, machine, MAIN, TEMPLATED)


async def use_templates(lab: Lab, machine: Machine) -> None:
    """Get a certificate for a site that `sync` may not edit, first without the route's line, and then with it."""
    await lab.publish(machine, TEMPLATED)
    add_site(machine, TEMPLATED)
    with expect_nothing_changed(lab, machine):
        result = await sync_as_script(machine, "--files-only", exit_code=EXIT_INCOMPLETE)
    route_line = "include acme-manager/challenge-route*.conf;"
    assert route_line in json.dumps(result["notices"])
    site = get_site_file(machine, TEMPLATED)
    plain = site.read_text().replace("{\n", f"{{\n    {route_line}\n", 1)
    site.write_text(plain)
    machine.run("systemctl reload nginx")
    assert (await sync_as_script(machine, "--files-only"))["changed"]
    assert site.read_text() == plain
    tls = f"listen 443 ssl; ssl_certificate {LINKS}/fullchain.pem; ssl_certificate_key {LINKS}/privkey.pem;"
    site.write_text(plain.replace("listen 80;", f"listen 80; {tls}"))
    machine.run("systemctl reload nginx")
    with expect_nothing_changed(lab, machine):
        assert not (await sync_as_script(machine, "--files-only"))["changed"]
        assert not (await sync_as_script(machine))["changed"]

    disable_site(machine, TEMPLATED)  # for maintenance
    assert (await sync_as_script(machine, "--files-only --prune"))["changed"]
    machine.run(f"ln -s ../sites-available/{TEMPLATED} /etc/nginx/sites-enabled/; nginx -t; systemctl reload nginx")
    result = await sync_as_script(machine, "--files-only")
    assert {TEMPLATED: LINKS} in [linked_site["folders"] for linked_site in result["sites"]]
    machine.run("systemctl reload nginx")
    serial = int(find_certificate(lab, TEMPLATED)["serial"], 16)

    async def is_served() -> bool:
        return serial in observe(lab, machine, TEMPLATED).read_serials().values()

    await eventually(is_served, SETTLE_TIMEOUT_SECONDS)
