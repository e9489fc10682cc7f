"""Runs the chart's preflight check on rendered plans. The release check runs the Job on a real cluster."""

from __future__ import annotations

import itertools
import json
from base64 import b64encode
from importlib import import_module
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from acme_manager.common.config.embedded import StorageSecret
from acme_manager.common.errors import BackupInvalid
from acme_manager.common.storage.markers import FORMAT_KEY, _derive_marker_names
from acme_manager.domain.cluster import formats
from acme_manager.server.embedded_storage.stateful_set import VOTERS_KEY
from acme_manager.server.storage_upgrade.versions import require_readable_format
from tests.support.program import find_program
from tests.unit.packages.chart import render

capacity = import_module("config.helm.acme-manager.files.preflight.capacity")
rules = import_module("config.helm.acme-manager.files.preflight.rules")
trial = import_module("config.helm.acme-manager.files.preflight.trial")

NAME = "pki-acme-manager"
PODS = [f"{NAME}-{ordinal}" for ordinal in range(3)]
SECRET = bytes(range(224, 256))
VAULT = "storage: {type: vault, vault: {url: 'https://vault.test', kubernetesRole: pki}}\n"
RESTORE = "restore: {enabled: true, existingClaim: backups, keySecret: key}"
BACKUP = "backup: {enabled: true, recipients: [age1typo], existingClaim: backups}"
READY_SERVER = {"name": "server", "ready": True}


@pytest.fixture(autouse=True)
def require_helm():
    find_program("helm")


def render_plan(values):
    (text,) = filter(None, (item.get("data", {}).get("plan.json") for item in render(values).values()))
    return json.loads(text)


def install(values="", ready=3, updated=3):
    objects = render(values)
    status = {"replicas": 3, "readyReplicas": ready, "updatedReplicas": updated}
    (marker,) = _derive_marker_names(MagicMock(embedded=MagicMock(secret=StorageSecret(SECRET), previous_secret=None)))
    return {
        "statefulSets": [{**objects["StatefulSet", NAME], "status": status}],
        "config": objects["ConfigMap", f"{NAME}-config"]["data"]["config.yml"],
        "markers": {marker: "cluster", VOTERS_KEY: ",".join(PODS)},
        "claims": [f"data-{pod}" for pod in PODS],
    }


def check(values, installed, secrets=(SECRET,)):
    return "\n".join(rules.find_errors(render_plan(values), installed, secrets))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("values", "error"),
    [
        ("fullnameOverride: other", "can't be renamed"),
        ("{nameOverride: other, fullnameOverride: pki-acme-manager}", "the selector"),
        ("persistence: {size: 2G}", "persistence.size can't change"),
        ("persistence: {storageClass: fast}", "are all Pending, uninstall"),
        ("persistence: {storageClass: '-'}", "persistence.storageClass can't change"),
        ("persistence: {labels: {team: pki}}", "persistence.labels can't change"),
        ("clusterDomain: corp.local", "keep 'cluster.local'"),
        ("extraArgs: [--ring.instance-port, '7000']", "keep '7946'"),
        ("extraArgs: [--ring.force-new-cluster]", "would split"),
        ("config: {storage: {embedded: {path: /tmp/storage}}}", "moves no data"),
        ("extraVolumeMounts: [{name: tmp, mountPath: /var/lib/acme-manager/storage}]", "moves no data"),
        ("resources: {limits: {memory: 128Mi}}", "too low"),
        ("podSecurityContext: {runAsUser: 5}", "can't read the files"),
        (VAULT, "moves no data"),
        (RESTORE, "needs empty storage"),
        (BACKUP, "backup.recipients[0]"),
        (BACKUP, "backups does not exist"),
    ],
)
def test_harmful_upgrade_is_rejected_even_while_a_pod_is_down(values, error):
    assert error in check(values, install(ready=2))


@pytest.mark.exhaustive
def test_nodes_keep_their_data_in_vault():
    assert "secretEngine" in check(VAULT.replace("pki", "pki, secretEngine: other"), install(VAULT))
    assert "needs empty storage" in check(VAULT + RESTORE, install(VAULT))


@pytest.mark.exhaustive
def test_storage_secret_must_match_the_marker_of_the_nodes():
    for secrets in ([], [b"x"], [bytes(32)]):
        assert "can't decrypt" in check("", install(), secrets)
    assert not check("", install(), [bytes(32), b64encode(SECRET) + b"\n"])
    own_file = "config: {storage: {embedded: {secret_file: /etc/secrets/own/secret}}}"
    assert not check(own_file, install(own_file), [bytes(32)])


def test_stopped_cluster_starts_only_with_its_quorum():
    assert "set replicaCount to 3" in check("replicaCount: 1", install(ready=0))
    assert "set replicaCount to 3" in check("replicaCount: 1", {**install(), "statefulSets": []})
    assert not check("replicaCount: 1", install())
    assert not check("replicaCount: 1", {**install(ready=0), "claims": [f"data-{PODS[0]}"]})
    assert not check("replicaCount: 1", {**install(ready=1), "markers": {VOTERS_KEY: PODS[0]}})


@pytest.mark.exhaustive
def test_image_must_read_the_format_of_the_current_cluster():
    def check_image(marker, old_values="", values="image: {tag: older}"):
        installed = install(old_values)
        installed["markers"][FORMAT_KEY] = marker
        return check(values, installed)

    newer = formats.NEWEST + 1
    assert f"reads only formats up to {formats.NEWEST}" in check_image(f"cluster:{newer}")
    assert not check_image(f"cluster:{formats.NEWEST}")
    assert not check_image(f"replaced:{newer}")
    assert not check_image(f"cluster:{newer}", old_values=RESTORE)
    assert not check_image(f"cluster:{newer}", values="")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("message", "fits"),
    [
        ("exceeded quota: q, requested: limits.memory=2Gi, used: limits.memory=5Gi, limited: limits.memory=6Gi", True),
        ("exceeded quota: q, requested: limits.memory=2Gi, used: limits.memory=5Gi, limited: limits.memory=6G", False),
        ("exceeded quota: q, requested: cpu=1,pods=1, used: cpu=1300m,pods=4, limited: cpu=2,pods=4", False),
        ("exceeded quota: q, requested: pods=1, used: pods=4, limited: pods=4", True),
        ("0/3 nodes are available: 3 Insufficient memory.", True),
        ("0/3 nodes are available: 3 Insufficient cpu.", False),
    ],
)
def test_larger_pods_need_no_room_for_the_check(message, fits):
    plan = render_plan("resources: {requests: {cpu: 1}, limits: {memory: 2Gi}}")
    installed = rules.find_installed_release(plan, install())
    new = rules.Release(plan["statefulSet"], plan["config"])
    assert capacity.lacks_only_spare_capacity(message, installed, new, plan["jobResources"]) == fits


def fail_vault_check(message):
    return {"name": "vault-check", "state": {"terminated": {"exitCode": 1, "message": message}}}


def describe_newer_format():
    with pytest.raises(BackupInvalid) as raised:
        require_readable_format(formats.NEWEST + 1, "storage")
    return str(raised.value)


@pytest.mark.exhaustive
def test_installations_migrations_and_repairs_are_accepted():
    assert not check("", render_plan("")["lookedUpObjects"], [])
    assert not check("persistence: {size: 2048Mi}", install())
    assert not check(VAULT + RESTORE, install())
    assert not check("", install("clusterDomain: corp.local", ready=2, updated=1))
    assert not check("", {**install(), "config": "{"})


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("containers", "event", "error"),
    [
        ([READY_SERVER], "", ""),
        ([READY_SERVER, fail_vault_check("connection refused")], "", ""),
        ([READY_SERVER, fail_vault_check(describe_newer_format())], "", "storage has data format"),
        ([READY_SERVER, {"name": "unchanged", "ready": False}], "", ""),
        ([READY_SERVER, {"name": "new", "ready": False}], "Readiness probe failed", "not ready: new"),
        ([{"name": "new", "ready": False, "state": {"waiting": {"reason": "ErrImagePull"}}}], "", "ErrImagePull"),
        ([{**READY_SERVER, "lastState": {"terminated": {"exitCode": 137, "reason": "OOMKilled"}}}], "", "memory"),
        ([], "1 node(s) didn't match Pod's node affinity", "affinity"),
        ([], "1 Insufficient memory", ""),
        ([], 'secret "typo" not found', "typo"),
        ([], 'secret "later" not found', ""),
    ],
)
def test_trial_rejects_only_what_would_affect_the_nodes(monkeypatch, containers, event, error):
    monkeypatch.setattr(trial, "time", SimpleNamespace(monotonic=itertools.count().__next__, sleep=lambda _: None))
    old_values = "extraContainers: [{name: unchanged, image: logs}]\n"
    values = old_values + "podLabels: {team: pki}\nextraObjects: [{kind: Secret, metadata: {name: later}}]"
    pod = {
        "metadata": {"uid": "pod", "ownerReferences": [{"uid": "trial"}]},
        "status": {"phase": "Running" if containers else "Pending", "containerStatuses": containers},
    }
    responses = {
        f"replicasets/{NAME}-trial": {**render(values)["ReplicaSet", f"{NAME}-trial"], "metadata": {"uid": "trial"}},
        "pods": {"items": [pod]},
        "events": {"items": [{"message": event}]},
    }
    namespace = MagicMock(read=lambda path, **_: responses[path])
    plan = render_plan(values)
    errors = trial.run_trial(namespace, plan, rules.find_installed_release(plan, install(old_values)))
    assert bool(errors) == bool(error)
    assert error in "".join(errors)
    assert [call.args[1] for call in namespace.scale.call_args_list] == [1, 0]
