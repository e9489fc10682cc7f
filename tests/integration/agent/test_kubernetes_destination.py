"""The `kubernetes` destination against mocks of kubectl and the API server.

`scripts/release --check kubernetes` delivers to a real cluster.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode

from tests.integration.agent.destination_programs import build_program_input, run_destination_program
from tests.integration.agent.kubernetes_pod import WRITTEN_BY_AGENT, open_pod
from tests.support.program import PATH

MANAGED_BY = "app.kubernetes.io/managed-by"
CERT_MANAGER = {"cert-manager.io/certificate-name": "other"}


async def test_pod_delivers_a_labelled_secret_with_its_service_account(tmp_path):
    first, second = build_program_input("www.example.test"), build_program_input("www.example.test")
    with open_pod(tmp_path) as (server, env):
        assert (
            "Secret web/www-tls"
            in (await run_destination_program(tmp_path, "kubernetes", "preview", first, **env))["would"]
        )
        missing = await run_destination_program(tmp_path, "kubernetes", "verify", first, **env)
        assert missing == {"error": "the Secret web/www-tls does not exist", "cause": ""}

        assert await run_destination_program(tmp_path, "kubernetes", "deploy", first, **env) == {}
        assert b64decode(server.secret["data"]["tls.key"]).decode() == first["key"]
        assert server.secret["type"] == "kubernetes.io/tls"
        assert server.secret["metadata"]["labels"] == {MANAGED_BY: "acme-manager"}
        assert server.secret["metadata"]["annotations"] == {"acme-manager/certificate": first["name"]}
        assert await run_destination_program(tmp_path, "kubernetes", "verify", first, **env) == {}
        assert (
            "a different certificate"
            in (await run_destination_program(tmp_path, "kubernetes", "verify", second, **env))["error"]
        )

        (tmp_path / "token").write_text("expired")
        assert (await run_destination_program(tmp_path, "kubernetes", "verify", first, **env))["cause"] == "credentials"
    assert (await run_destination_program(tmp_path, "kubernetes", "deploy", first, **env))["cause"] == "unavailable"


async def test_secret_of_another_controller_is_overwritten_only_on_request(tmp_path):
    request = build_program_input("www.example.test")
    with open_pod(tmp_path) as (server, env):

        async def deploy_over(metadata, **more_env):
            server.applied = None
            server.secret = {"type": "Opaque", "metadata": {"resourceVersion": "1", **metadata}}
            return await run_destination_program(tmp_path, "kubernetes", "deploy", request, **env, **more_env)

        assert "cert-manager's Certificate other" in (await deploy_over({"annotations": CERT_MANAGER}))["error"]
        owned = {"ownerReferences": [{"kind": "SealedSecret", "name": "www"}]}
        assert "SealedSecret www" in (await deploy_over(owned))["error"]
        assert server.applied is None

        assert await deploy_over({**owned, "labels": {MANAGED_BY: "Helm"}}, TAKE_OVER="1") == {}
        assert server.applied["type"] == "Opaque"
        assert server.applied["metadata"]["resourceVersion"] == "1"
        assert "labels" not in server.applied["metadata"]
        # Renewals continue for a Secret that an earlier release or TAKE_OVER has overwritten.
        assert await deploy_over({"annotations": CERT_MANAGER, "managedFields": WRITTEN_BY_AGENT}) == {}


async def test_key_in_a_secret_without_an_owner_is_overwritten_only_on_request(tmp_path):
    request = build_program_input("www.example.test")
    other_key = build_program_input("other.example.test")["key"]
    with open_pod(tmp_path) as (server, env):

        async def run_over(action, key, metadata, **more_env):
            data = {"tls.key": b64encode(key.encode()).decode()}
            server.secret = {"metadata": {"resourceVersion": "1", **metadata}, "data": data}
            return await run_destination_program(tmp_path, "kubernetes", action, request, **env, **more_env)

        server.applied = None
        for action in ("preview", "deploy"):
            assert "did not deliver" in (await run_over(action, other_key, {}))["error"]
        assert server.applied is None

        assert await run_over("deploy", other_key, {}, TAKE_OVER="1") == {}
        assert await run_over("deploy", "placeholder", {}) == {}
        assert await run_over("deploy", request["key"], {}) == {}
        # Earlier releases set neither the label nor the annotation. A restore may drop the managed fields.
        assert await run_over("deploy", other_key, {"managedFields": WRITTEN_BY_AGENT}) == {}
        assert await run_over("deploy", other_key, {"annotations": {"acme-manager/certificate": "www"}}) == {}


async def test_kubeconfig_delivers_through_kubectl_without_a_key_in_the_arguments(tmp_path):
    kubectl, secret_file, arguments = tmp_path / "kubectl", tmp_path / "secret.json", tmp_path / "arguments"
    secret_file.touch()
    kubectl.write_text(
        f"""#!/bin/sh
        echo "$@" >>{arguments}
        case "$KUBECONFIG $*" in
            wrong*)
                echo "E1225 18:46:04.000000 7 memcache.go:265] couldn't get current server API group list" >&2
                echo "error: You must be logged in to the server (Unauthorized)" >&2; exit 1 ;;
            away*) echo "The connection to the server 10.9.8.7:6443 was refused - did you specify it?" >&2; exit 1 ;;
            *--dry-run=server*) cat >/dev/null ;;
            *" apply "*--server-side*) cat >{secret_file} ;;
            *" get secret www-tls --namespace=web --ignore-not-found"*) cat {secret_file} ;;
            *) exit 9 ;;
        esac
        """
    )
    kubectl.chmod(0o755)
    env = {"PATH": f"{tmp_path}:{PATH}", "SECRET_NAME": "www-tls", "SECRET_NAMESPACE": "web"}
    request = build_program_input("www.example.test")

    async def run(action, kubeconfig="right"):
        return await run_destination_program(tmp_path, "kubernetes", action, request, KUBECONFIG=kubeconfig, **env)

    assert "Secret web/www-tls" in (await run("preview"))["would"]
    assert not secret_file.read_text()
    assert await run("deploy") == {}
    assert await run("verify") == {}
    assert b64decode(json.loads(secret_file.read_text())["data"]["tls.key"]).decode() == request["key"]
    assert await run("deploy", "wrong") == {
        "error": "error: You must be logged in to the server (Unauthorized)",
        "cause": "credentials",
    }
    assert (await run("deploy", "away"))["cause"] == "unavailable"
    assert "PRIVATE KEY" not in arguments.read_text()
