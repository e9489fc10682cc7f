"""The CSR that a host supplies for the next renewal, after its token has ended or its key is lost."""

from __future__ import annotations

import shutil

import pytest

from acme_manager.agent.files.layout import OFFERED_KEYS_FOLDER_NAME
from acme_manager.common.errors import IssuerUnavailable
from acme_manager.domain.certificates.keys import csrs_have_same_key
from tests.unit.host_keys.observer import read_served_key
from tests.unit.host_keys.steps import open_machine, serves_current_version

pytestmark = pytest.mark.exhaustive


def read_next_csr(machine) -> str:
    return machine.cluster.api.services.orders.host_csr_store.find_next(machine.certificate).csr


def delete_offered_keys(machine) -> None:
    (folder,) = machine.certificate_folder.rglob(OFFERED_KEYS_FOLDER_NAME)
    shutil.rmtree(folder)


async def test_renewal_keeps_the_key_after_the_secret_of_the_supplier_has_ended(tmp_path, autojump_clock):
    async with open_machine(tmp_path) as machine:
        first = machine.certificate
        await machine.cluster.api.harness.tokens.rotate_secret(first.key_token)
        await machine.send("POST", "/renew")
        assert machine.certificate.serial != first.serial
        assert csrs_have_same_key(machine.certificate.csr, first.csr)


async def test_interrupted_renewal_is_not_resumed_with_the_csr_of_a_revoked_token(tmp_path, autojump_clock):
    async def fail_validation(step):
        if step == "validate":
            raise IssuerUnavailable("the CA is down")

    async with open_machine(tmp_path) as machine:
        first = machine.certificate
        ca = machine.cluster.deployment.ca
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(ca, "_before", fail_validation)
            await machine.send("POST", "/renew")
        assert machine.certificate.serial == first.serial
        await machine.cluster.api.harness.tokens.revoke_token(first.key_token)
        await machine.send("POST", "/renew")
        assert machine.certificate.serial == first.serial


async def test_host_replaces_a_lost_next_key(tmp_path, autojump_clock):
    async with open_machine(tmp_path) as machine:
        key = read_served_key(machine)
        delete_offered_keys(machine)
        await machine.run()
        await machine.send("POST", "/renew")
        await machine.run()
        assert machine.problems == ()
        assert serves_current_version(machine)
        assert read_served_key(machine) != key


async def test_machines_that_look_alike_replace_the_next_key_only_once(tmp_path, autojump_clock):
    async with open_machine(tmp_path) as machine:
        twin = machine.copy_to(tmp_path / "twin")
        delete_offered_keys(machine)
        await machine.run()
        next_csr = read_next_csr(machine)
        machine.restore(twin)
        await machine.run()
        assert read_next_csr(machine) == next_csr


@pytest.mark.parametrize("name", ["web", "clone"])
async def test_clone_does_not_replace_the_next_key_of_the_original(tmp_path, autojump_clock, name):
    async with open_machine(tmp_path) as machine:
        next_csr = read_next_csr(machine)
        clone = machine.copy_to(tmp_path / "clone", name=name)
        delete_offered_keys(clone)
        await clone.run()
        assert read_next_csr(machine) == next_csr
