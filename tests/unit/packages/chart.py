"""Renders the Helm chart."""

from __future__ import annotations

import subprocess
from functools import cache
from pathlib import Path

import yaml

from scripts.packages import containers

CHART = Path(__file__).parents[3] / containers.CHART


def run_helm(command, values, *options, chart=CHART):
    arguments = ["helm", command, chart, "--namespace=tools", "--values=-", *options]
    return subprocess.run(arguments, input=values, capture_output=True, text=True, timeout=120, check=False)


def parse_objects(text):
    return {(item["kind"], item["metadata"]["name"]): item for item in yaml.load_all(text, yaml.CSafeLoader) if item}


@cache
def render(values, *options):
    result = run_helm("template", values, "--name-template=pki", *options)
    assert result.returncode == 0, result.stderr
    return parse_objects(result.stdout)
