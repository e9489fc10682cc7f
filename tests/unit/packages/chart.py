"""Renders the Helm chart."""

from __future__ import annotations

import hashlib
import subprocess
from base64 import b64encode
from functools import cache
from pathlib import Path

import yaml

from acme_manager.common.config.load import load_config
from scripts.packages import containers
from tests.support.program import find_program

CHART = Path(__file__).parents[3] / containers.CHART


def run_helm(command, values, *options, chart=CHART):
    arguments = [find_program("helm"), command, chart, "--namespace=tools", "--values=-", *options]
    return subprocess.run(arguments, input=values, capture_output=True, text=True, timeout=120, check=False)


def parse_objects(text):
    return {(item["kind"], item["metadata"]["name"]): item for item in yaml.load_all(text, yaml.CSafeLoader) if item}


@cache
def render(values, *options):
    result = run_helm("template", values, "--name-template=pki", *options)
    assert result.returncode == 0, result.stderr
    return parse_objects(result.stdout)


def get_pod(objects, kind="StatefulSet", suffix=""):
    spec = objects[kind, f"pki-acme-manager{suffix}"]["spec"]
    return spec.get("jobTemplate", {"spec": spec})["spec"]["template"]["spec"]


def load_mounted_config(objects, folder):
    """Write the files that the pod mounts into a folder, and load them as strictly as --config-check does."""
    (folder / "secrets").mkdir()
    for source in get_pod(objects)["volumes"][0]["projected"]["sources"]:
        for item in source.get("secret", {}).get("items", []):
            digest = hashlib.sha256(item["path"].encode())
            value = digest.hexdigest() if item["key"] == "api-key-hash" else b64encode(digest.digest()).decode()
            (folder / item["path"]).write_text(value)
    for name, text in objects["ConfigMap", "pki-acme-manager-config"]["data"].items():
        (folder / name).write_text(text.replace("/etc/acme-manager", str(folder)))
        (folder / name).chmod(get_pod(objects)["volumes"][0]["projected"]["defaultMode"])
    return load_config(folder / "config.yml", {}, strict=True)
