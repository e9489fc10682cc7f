"""Lints and renders the Helm chart. `scripts/release --check kubernetes` runs the chart on a real cluster."""

from __future__ import annotations

import hashlib
import json
import re
import shutil
import tarfile
from pathlib import Path

import kubernetes_validate
import pytest
import yaml

from acme_manager import __version__
from acme_manager.common.cli.goflags import parse_flags_or_exit, split_arguments_and_flags
from acme_manager.common.config.flags import Flags
from acme_manager.common.storage.markers import START_EMPTY_KEY
from acme_manager.server.embedded_storage import supervisor
from acme_manager.server.workers.process import SHUTDOWN_TIMEOUT_SECONDS
from scripts.generators import kubernetes_manifest
from scripts.packages import containers
from scripts.support.markdown_pages import blocks
from tests.support.program import find_program
from tests.unit.packages.chart import CHART, get_pod, load_mounted_config, parse_objects, render, run_helm

ROOT = Path(__file__).parents[3]
OLDEST_KUBERNETES = "1.27"
CUSTOM_KINDS = {"BackendTLSPolicy", "HTTPRoute", "PrometheusRule", "ServiceMonitor"}  # Kubernetes has no such schemas
LOOKUP_CALL = re.compile(r'lookup "\S+" (\S+) \S+ (\(.*?\)|[^ )]+)')  # captures the kind and the name

VALUES = {
    "everything": """
issuers:
  public: {ca_dir_url: "https://ca.example.com/dir", http_challenge: builtin, certificate_timeout: 300}
config: {common: {cert_timeout: 120}}
files: {roots.pem: "first line\\nsecond line\\n"}
mountedSecrets: [dns]
env: [{name: HTTPS_PROXY, value: "http://proxy:3128"}]
envFrom: [{secretRef: {name: dns}}]
extraArgs: [--log.format=json]
extraVolumes: [{name: plugins, emptyDir: {}}]
extraVolumeMounts: [{name: plugins, mountPath: /plugins}]
imagePullSecrets: [{name: registry}]
global: {imagePullSecrets: [shared, {name: registry}]}
plugins: {allow: {type: hook, script: "#!/usr/bin/python3\\nassert 1 < 2 \\n\\n"}}
commonLabels: {cost-center: "42"}
jobs: {podLabels: {job: "yes"}, podAnnotations: {mesh: "off"}, affinity: {nodeAffinity: {}}}
initContainers: [{name: fetch, image: fetch}]
extraContainers: [{name: logs, image: logs}]
extraObjects: [{apiVersion: v1, kind: ConfigMap, metadata: {name: "{{ .Release.Name }}-extra"}}]
openshift: true
securityContext: {readOnlyRootFilesystem: false}
readinessProbe: {timeoutSeconds: 9}
dnsConfig: {nameservers: [192.0.2.1]}
hostAliases: [{ip: 192.0.2.2, hostnames: [ca.example.com]}]
statefulSetAnnotations: {team: pki}
updateStrategy: {type: OnDelete}
persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete}
persistence: {storageClass: fast, labels: {team: pki}, annotations: {team: pki}}
acmeServer: {enabled: true, url: "https://acme.example.com", issuer: public, port: 443}
service: {annotations: {team: pki}, type: LoadBalancer, externalTrafficPolicy: Local, port: 80, http01Port: 8080}
ingress:
  enabled: true
  className: nginx
  host: acme.example.com
  tlsSecret: acme
  http01: {enabled: true, hosts: [www.example.com]}
gateway:
  enabled: true
  parentRefs: [{name: public}]
  host: acme.example.com
  http01: {enabled: true, parentRefs: [{name: public}]}
networkPolicy: {enabled: true, from: [{namespaceSelector: {}}], egress: [{ports: [{port: 443}]}]}
monitoring:
  serviceMonitor: {enabled: true, labels: {release: prometheus}}
  prometheusRule: {enabled: true}
  dashboard: {enabled: true}
backup:
  enabled: true
  recipients: ["ssh-ed25519 AAAA admin: laptop"]
  existingClaim: backups
  previousClusters: [unknown]
serviceAccount: {name: pki, annotations: {team: pki}}
podAnnotations: {team: pki}
podLabels: {team: pki}
priorityClassName: high
nodeSelector: {pool: infrastructure}
tolerations: [{operator: Exists}]
topologySpreadConstraints: [{maxSkew: 1, topologyKey: zone, whenUnsatisfiable: DoNotSchedule}]
""",
    "vault": """
existingSecret: mine
config:
issuers: {public: {ca_dir_url: "https://ca.example.com/dir"}}
storage: {type: vault, vault: {url: "https://vault.example.com", appRoleSecret: approle}}
""",
    "restore": "restore: {enabled: true, existingClaim: backups, keySecret: key}",
}


@pytest.fixture(autouse=True)
def require_helm():
    """Skip the tests if Helm is not installed."""
    find_program("helm")


def parse_server_flags(pod):
    _, words = split_arguments_and_flags(Flags, pod["containers"][0]["args"])
    return parse_flags_or_exit(Flags, "acme-manager-server", words)


@pytest.mark.exhaustive
def test_chart_passes_the_linter() -> None:
    result = run_helm("lint", VALUES["everything"], "--strict")
    assert result.returncode == 0, result.stdout


def test_plain_manifest_is_up_to_date() -> None:
    assert kubernetes_manifest.MANIFEST.read_text() == kubernetes_manifest.render_manifest(), "run scripts/manifest"


@pytest.mark.exhaustive
def test_objects_match_the_kubernetes_schemas() -> None:
    sources = [render(values) for values in VALUES.values()]
    sources += [parse_objects(path.read_text()) for path in (ROOT / "config/kubernetes").iterdir()]
    objects = {json.dumps(item): item for source in sources for item in source.values()}.values()
    assert {item["kind"] for item in objects} > CUSTOM_KINDS
    for item in objects:
        if item["kind"] not in CUSTOM_KINDS:
            kubernetes_validate.validate(item, OLDEST_KUBERNETES, strict=True)


@pytest.mark.exhaustive
def test_server_accepts_the_configuration_for_embedded_storage(tmp_path) -> None:
    config = load_mounted_config(render(VALUES["everything"]), tmp_path)
    assert set(config.issuers) == {"public", "private-server", "private-client"}
    assert config.embedded.kubernetes.service == "pki-acme-manager-ring.tools.svc.cluster.local"
    assert config.common.cert_timeout == 120
    assert config.ui.external_url == "https://acme.example.com"
    assert (tmp_path / "roots.pem").read_text() == "first line\nsecond line\n"
    (plugin,) = config.common.plugins
    assert plugin.checksum == hashlib.sha256(plugin.path.read_bytes()).hexdigest()


def test_server_needs_no_issuer_in_the_values(tmp_path) -> None:
    assert not load_mounted_config(render("privateCA: {enabled: false}"), tmp_path).issuers


def test_vault_and_an_existing_secret_need_no_kubernetes_permissions(tmp_path) -> None:
    objects = render(VALUES["vault"])
    config = load_mounted_config(objects, tmp_path)
    assert list(config.issuers) == ["public"]
    policy = (ROOT / "config/vault-policy.hcl").read_text()
    for prefix in (config.vault.certificate_prefix, config.vault.token_prefix):
        assert f'"{config.vault.secret_engine}/data/{prefix}/*"' in policy
    assert not {kind for kind, _ in objects} & {"Role", "Secret"}
    assert get_pod(objects)["automountServiceAccountToken"] is False
    last_release = __version__.partition("+")[0]
    assert get_pod(objects)["containers"][0]["image"] == f"localhost/acme-manager:{last_release}"


def test_values_in_the_manual_give_a_valid_configuration(tmp_path) -> None:
    pages = ("docs/installation/kubernetes.md", "docs/operations/backup.md", "docs/reference/helm-chart.md")
    examples = [block.text for page in pages for block in blocks(page) if block.language == "yaml"]
    objects = render("".join(examples).replace("/etc/secrets/cloudflare/token", "secrets/tls-secret"))
    config = load_mounted_config(objects, tmp_path)
    assert config.vault.kubernetes_role == "acme-manager"
    assert get_pod(objects, "CronJob", "-backup")["automountServiceAccountToken"] is True


def test_pods_have_time_to_start_and_to_stop() -> None:
    pod = get_pod(render(VALUES["everything"]))
    delay_seconds = parse_server_flags(pod).shutdown_delay
    assert 0 < delay_seconds <= pod["terminationGracePeriodSeconds"] - SHUTDOWN_TIMEOUT_SECONDS
    probe = pod["containers"][0]["startupProbe"]
    assert probe["periodSeconds"] * probe["failureThreshold"] > 10 * supervisor._STARTUP_TIMEOUT_SECONDS


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("values", "ports"),
    [
        ("extraArgs: ['--server.listen-address=:1', --server.listen-address, '[::]:9443']", [9443, 8443]),
        ("config: {acme_server: {listen_address: ':9444'}}", [8989, 9444]),
        ("extraArgs: ['--server.listen-address=:9443']\nextraContainers: [{name: proxy, image: proxy}]", [8989, 8443]),
    ],
)
def test_ports_follow_the_listen_addresses_unless_a_sidecar_may_be_a_proxy(values, ports) -> None:
    acme_server = "--set=acmeServer.enabled=true,acmeServer.url=https://acme.test,acmeServer.issuer=private-server"
    objects = render(values, acme_server, "--set=networkPolicy.enabled=true")
    pod_ports = {port["name"]: port["containerPort"] for port in get_pod(objects)["containers"][0]["ports"]}
    assert [pod_ports["https"], pod_ports["acme"]] == ports
    rule = objects["NetworkPolicy", "pki-acme-manager"]["spec"]["ingress"][-1]
    assert [port["port"] for port in rule["ports"]] == ports


def test_notes_show_how_to_test_the_backup_and_name_ignored_labels() -> None:
    values = "backup: {enabled: true, recipients: [age1key], existingClaim: backups}"
    values += "\ncommonLabels: {app.kubernetes.io/name: pki, app.kubernetes.io/part-of: pki}"
    result = run_helm("install", values, "--name-template=pki", "--dry-run=client")
    assert "--from=cronjob/pki-acme-manager-backup" in result.stdout, result.stderr
    assert re.findall("can't replace the label (.*),", result.stdout) == ["app.kubernetes.io/name"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("address", "warns"), [("pki-acme-manager.tools.svc", True), ("pki-acme-manager:8443", False), ("acme.test", False)]
)
def test_notes_warn_if_the_service_lacks_the_port_of_the_acme_url(address, warns) -> None:
    values = f"acmeServer: {{enabled: true, url: 'https://{address}', issuer: private-server}}"
    result = run_helm("install", values, "--name-template=pki", "--dry-run=client")
    assert result.returncode == 0, result.stderr
    assert ("ACME clients can't connect" in result.stdout) == warns


def test_only_hook_jobs_get_the_resources_for_jobs() -> None:
    objects = render(VALUES["restore"], "--set=jobs.resources.limits.memory=256Mi")
    for (kind, name), item in objects.items():
        if kind in {"Job", "StatefulSet"}:
            limit = item["spec"]["template"]["spec"]["containers"][0]["resources"]["limits"]["memory"]
            assert limit == ("256Mi" if "helm.sh/hook" in item["metadata"].get("annotations", {}) else "1Gi"), name


@pytest.mark.exhaustive
@pytest.mark.parametrize(("service_type", "node_port"), [("NodePort", 30080), ("ClusterIP", None)])
def test_node_ports_apply_only_to_services_that_have_node_ports(service_type, node_port) -> None:
    service = render(f"service: {{type: {service_type}, nodePorts: {{http01: 30080}}}}")["Service", "pki-acme-manager"]
    assert [port.get("nodePort") for port in service["spec"]["ports"]] == [None, node_port]


@pytest.mark.exhaustive
def test_scaling_leaves_the_pod_template_unchanged() -> None:
    name = ("StatefulSet", "pki-acme-manager")
    three = render(VALUES["everything"])[name]["spec"]
    five = render(VALUES["everything"], "--set=replicaCount=5")[name]["spec"]
    assert five == {**three, "replicas": 5}


def test_backup_pods_receive_no_traffic() -> None:
    objects = render(VALUES["everything"])
    assert parse_server_flags(get_pod(objects, "CronJob", "-backup")).backup_recipient == (
        "ssh-ed25519 AAAA admin: laptop",
    )
    template = objects["CronJob", "pki-acme-manager-backup"]["spec"]["jobTemplate"]["spec"]["template"]
    for service in ("pki-acme-manager", "pki-acme-manager-ring"):
        assert not objects["Service", service]["spec"]["selector"].items() <= template["metadata"]["labels"].items()


def test_restore_fills_the_first_volume_while_no_node_runs() -> None:
    objects = render(VALUES["restore"])
    assert objects["StatefulSet", "pki-acme-manager"]["spec"]["replicas"] == 0
    pod = get_pod(objects, "Job", "-restore")
    assert pod["containers"][0]["args"][:2] == ["restore", "/backups/"]  # a directory selects its newest backup
    assert not parse_server_flags(pod).backup_replace
    assert {"name": "data", "persistentVolumeClaim": {"claimName": "data-pki-acme-manager-0"}} in pod["volumes"]
    claim = objects["PersistentVolumeClaim", "data-pki-acme-manager-0"]
    assert claim["metadata"]["annotations"]["helm.sh/resource-policy"] == "keep"


@pytest.mark.exhaustive
def test_storage_marker_outlives_the_release_and_allows_an_empty_start_without_a_rollout() -> None:
    objects = render(VALUES["everything"])
    name = "pki-acme-manager-storage"
    assert objects["ConfigMap", name]["metadata"]["annotations"]["helm.sh/resource-policy"] == "keep"
    rule = {"apiGroups": [""], "resources": ["configmaps"], "resourceNames": [name], "verbs": ["get", "patch"]}
    assert rule in objects["Role", "pki-acme-manager"]["rules"]
    allowed = render(VALUES["everything"], "--set-string=storage.startEmpty=0123456789012345")
    assert allowed["ConfigMap", name]["data"] == {START_EMPTY_KEY: "0123456789012345"}
    assert get_pod(allowed) == get_pod(objects)  # a rollout would wait forever for the first replaced pod
    with_vault = render(VALUES["vault"], "--set-string=storage.startEmpty=abc")
    assert parse_server_flags(get_pod(with_vault)).storage_start_empty == "abc"


def test_monitoring_objects_contain_the_shipped_rules_and_dashboard() -> None:
    objects = render(VALUES["everything"])
    rules = yaml.load((ROOT / "config/alerts.yml").read_text(), yaml.CSafeLoader)
    assert objects["PrometheusRule", "pki-acme-manager"]["spec"] == rules
    dashboard = objects["ConfigMap", "pki-acme-manager-dashboard"]["data"]["acme-manager.json"]
    assert json.loads(dashboard) == json.loads((ROOT / "config/dashboard.json").read_text())
    (endpoint,) = objects["ServiceMonitor", "pki-acme-manager"]["spec"]["endpoints"]
    assert endpoint["relabelings"][0]["replacement"].startswith("acme-manager")
    assert endpoint["tlsConfig"]["serverName"] in parse_server_flags(get_pod(objects)).self_signed_names.split(",")


@pytest.mark.parametrize(
    ("values", "secret", "is_generated"),
    [
        ((), "pki-acme-manager-metrics", True),
        (("--set=monitoring.serviceMonitor.apiKeySecret=own",), "own", False),
        (("--set=monitoring.serviceMonitor.apiKeySecret=own,existingSecret=main",), "own", False),
        (("--set=existingSecret=main",), None, False),
    ],
)
def test_service_monitor_sends_a_read_only_key_that_the_nodes_accept(values, secret, is_generated) -> None:
    own_key = {"hash": "a" * 64, "purpose": "Anna"}
    settings = {"monitoring": {"serviceMonitor": {"enabled": True}}, "config": {"common": {"api_keys": [own_key]}}}
    objects = render(json.dumps(settings), *values)
    (endpoint,) = objects["ServiceMonitor", "pki-acme-manager"]["spec"]["endpoints"]
    config = yaml.safe_load(objects["ConfigMap", "pki-acme-manager-config"]["data"]["config.yml"])
    if secret is None:
        assert ("authorization" in endpoint, config["common"]["api_keys"]) == (False, [own_key])
        return
    assert endpoint["authorization"]["credentials"] == {"name": secret, "key": "api-key"}
    sources = get_pod(objects)["volumes"][0]["projected"]["sources"]
    (item,) = next(source["secret"]["items"] for source in sources if source.get("secret", {}).get("name") == secret)
    metrics_key = {
        "hash": {"from_file": f"/etc/acme-manager/{item['path']}"},
        "purpose": "Prometheus",
        "read_only": True,
    }
    assert (item["key"], config["common"]["api_keys"]) == ("api-key-hash", [own_key, metrics_key])
    assert (f"--metrics-secret={secret}" in json.dumps(list(objects.values()))) is is_generated
    if is_generated:
        assert secret in objects["Role", "pki-acme-manager-setup"]["rules"][1]["resourceNames"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("values", "error"),
    [
        ("{replicas: 5, ingress: {enabled: true}, backup: {enabled: true}}", ("replicas", "host", "recipients")),
        ("storage: {type: vault, vault: {url: 'https://vault'}}", ("Vault needs one login method",)),
        ("files: {config.yml: text}", ("below the value `config`",)),
        ("extraVolumes: [{name: data, emptyDir: {}}]", ("already has a volume",)),
        ("service: {port: 80}", ("duplicate port",)),
        ("image: {registry: ''}", ("the image has no registry",)),
        ("restore: {enabled: true, keySecret: key}", ("no backup to restore",)),
        ("{replicaCount: 0, persistentVolumeClaimRetentionPolicy: {whenScaled: Delete}}", ("would delete all data",)),
        ("config: {tls: {client_ca_file: ca.pem}}", ("can't require client certificates",)),
    ],
)
def test_invalid_values_are_rejected(values, error) -> None:
    result = run_helm("template", values)
    assert result.returncode != 0
    assert [text for text in error if text not in result.stderr] == []


@pytest.mark.parametrize("name", ["acme.prod", "1acme"])
def test_release_name_that_no_service_can_have_is_rejected(name) -> None:
    assert "set fullnameOverride" in run_helm("template", "", f"--name-template={name}").stderr


def test_repository_may_name_its_registry() -> None:
    digest = f"sha256:{'0' * 64}"
    pod = get_pod(render(f"issuers:\nimage: {{repository: example.com/team/acme, tag: v1, digest: '{digest}'}}"))
    assert pod["containers"][0]["image"] == f"example.com/team/acme:v1@{digest}"


def test_upgrade_first_checks_a_copy_of_the_new_configuration() -> None:
    objects = render(VALUES["everything"])
    (job,) = (item for (kind, name), item in objects.items() if kind == "Job" and "-check-" in name)
    pod = job["spec"]["template"]["spec"]
    config_map = objects["ConfigMap", pod["volumes"][0]["projected"]["sources"][0]["configMap"]["name"]]
    assert config_map["data"] == objects["ConfigMap", "pki-acme-manager-config"]["data"]
    hooks = [item["metadata"]["annotations"] for item in (objects["Job", "pki-acme-manager-setup"], config_map, job)]
    assert [hook["helm.sh/hook-weight"] for hook in hooks if "pre-upgrade" in hook["helm.sh/hook"]] == ["0", "1", "2"]
    flags = parse_server_flags(pod)
    assert (flags.config_check, flags.log_format) == (True, "json")
    for field in ("image", "env", "envFrom", "volumeMounts"):
        assert pod["containers"][0][field] == get_pod(objects)["containers"][0][field]


@pytest.fixture
def render_upgrade(tmp_path):
    """Return a function that renders an upgrade with a copy of the chart, whose `lookup` calls read a file."""
    chart = shutil.copytree(CHART, tmp_path / "chart")
    fake_lookup = r'(dig \1 \2 dict ($.Files.Get "cluster.json" | fromJson))'
    for template in (chart / "templates").iterdir():
        template.write_text(LOOKUP_CALL.sub(fake_lookup, template.read_text()))
    secrets = {"copy": {"kind": "Secret"}}

    def run_upgrade(values):
        name = "pki-acme-manager"
        installed = render("")["StatefulSet", name]
        cluster = {"StatefulSet": {name: installed, "": {"items": [installed]}}, "Secret": secrets}
        (chart / "cluster.json").write_text(json.dumps(cluster))
        return run_helm("template", values, "--name-template=pki", "--is-upgrade", chart=chart)

    return run_upgrade


@pytest.mark.exhaustive
def test_preflight_without_a_role_gets_the_objects_from_helm(render_upgrade) -> None:
    objects = parse_objects(render_upgrade("rbac: {create: false}").stdout)
    assert not {kind for kind, _ in objects} & {"Role", "ReplicaSet"}
    plan = json.loads(objects["ConfigMap", "pki-acme-manager-preflight"]["data"]["plan.json"])
    assert [item["metadata"]["name"] for item in plan["lookedUpObjects"]["statefulSets"]] == ["pki-acme-manager"]


def test_trial_pod_has_the_template_of_the_nodes_but_not_their_data_or_traffic() -> None:
    objects = render(VALUES["everything"])
    node = get_pod(objects)
    trial = get_pod(objects, "ReplicaSet", "-trial")
    differences = {field for field in trial if trial[field] != node.get(field)}
    assert differences == {"affinity", "containers", "readinessGates", "terminationGracePeriodSeconds", "volumes"}
    assert trial["containers"][1:] == node["containers"][1:]
    assert {"name": "data", "emptyDir": {}} in trial["volumes"]
    flags = parse_server_flags(trial)
    assert not flags.ring_join_members
    config = objects["ConfigMap", "pki-acme-manager-trial"]["data"][Path(flags.config_path).name]
    assert set(re.findall("secrets/([-a-z]+)", config)) == {"tls-secret"}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("values", "is_checked"),
    [
        ("mountedSecrets: [new]", False),
        ("envFrom: [{secretRef: {name: new}}]", False),
        ("mountedSecrets: [copy, misspelled]", True),
    ],
)
def test_check_is_skipped_only_for_a_secret_that_the_upgrade_creates(render_upgrade, values, is_checked) -> None:
    secrets = [{"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}} for name in ("new", "copy")]
    result = render_upgrade(f"{values}\nextraObjects: {json.dumps(secrets)}")
    assert result.returncode == 0, result.stderr
    assert (("ConfigMap", "pki-acme-manager-check") in parse_objects(result.stdout)) == is_checked


def test_upgrade_with_reused_values_renders_the_same_objects(tmp_path) -> None:
    chart = shutil.copytree(CHART, tmp_path / "chart")
    shutil.copy(ROOT / "tests/data/first-chart-values.yaml", chart / "values.yaml")
    result = run_helm("template", VALUES["restore"], "--name-template=pki", chart=chart)
    assert result.returncode == 0, result.stderr
    specs = [item.get("spec") for item in parse_objects(result.stdout).values()]
    assert specs == [item.get("spec") for item in render(VALUES["restore"]).values()]


def test_shared_values_reach_every_object_and_pod() -> None:
    objects = dict(render(VALUES["everything"]))
    del objects["ConfigMap", "pki-extra"]
    for (kind, _), item in objects.items():
        assert item["metadata"]["labels"].keys() > {"cost-center", "helm.sh/chart", "app.kubernetes.io/managed-by"}
        if kind not in {"StatefulSet", "Job", "CronJob"}:
            continue
        template = item["spec"].get("jobTemplate", item)["spec"]["template"]
        is_job = kind != "StatefulSet"
        assert template["metadata"]["labels"]["cost-center"] == "42"
        assert ("job" in template["metadata"]["labels"]) == is_job
        assert ("mesh" in template["metadata"]["annotations"]) == is_job
        pod = template["spec"]
        assert ("nodeAffinity" in pod["affinity"]) == is_job
        assert pod["imagePullSecrets"] == [{"name": "registry"}, {"name": "shared"}]
        assert pod["dnsConfig"].keys() == {"nameservers", "options"}
        assert "runAsUser" not in pod["securityContext"]
        assert pod["containers"][0]["securityContext"]["readOnlyRootFilesystem"] is False


def test_network_objects_fit_argo_cd_ingress_nginx_and_openshift() -> None:
    objects = render(VALUES["everything"])
    for name, port in (("pki-acme-manager", 80), ("pki-acme-manager-http-01", 8080)):
        route = objects["HTTPRoute", name]["spec"]
        assert route["parentRefs"] == [{"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "public"}]
        backend = {"group": "", "kind": "Service", "name": "pki-acme-manager", "port": port, "weight": 1}
        assert [rule["backendRefs"] for rule in route["rules"] if rule["matches"]] == [[backend]]
    (rule,) = objects["Ingress", "pki-acme-manager-http-01"]["spec"]["rules"]
    assert rule["http"]["paths"][0]["pathType"] == "ImplementationSpecific"
    egress = objects["NetworkPolicy", "pki-acme-manager"]["spec"]["egress"]
    assert any({"port": 5353, "protocol": "UDP"} in rule.get("ports", ()) for rule in egress)


@pytest.mark.exhaustive
def test_dash_means_no_storage_class_and_spread_constraints_select_the_nodes_by_default() -> None:
    constraint = {"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"}
    own_constraints = [constraint | {"labelSelector": selector} for selector in ({}, {"matchLabels": {"team": "pki"}})]
    values = {"persistence": {"storageClass": "-"}, "topologySpreadConstraints": [constraint, *own_constraints]}
    nodes = render(json.dumps(values))["StatefulSet", "pki-acme-manager"]["spec"]
    assert nodes["volumeClaimTemplates"][0]["spec"]["storageClassName"] == ""
    assert nodes["template"]["spec"]["topologySpreadConstraints"] == [
        constraint | {"labelSelector": nodes["selector"]},
        *own_constraints,
    ]


def test_chart_has_no_symbolic_links_which_flux_would_drop() -> None:
    assert [path for path in CHART.rglob("*") if path.is_symlink()] == []


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("values", "image"),
    [
        ("{}", "registry.example.com/team/acme-manager-with-openbao:2.0.0"),
        ("image: {repository: mirror.example.com/pki}", "mirror.example.com/pki:2.0.0"),
    ],
)
def test_published_chart_uses_its_registry_unless_the_repository_names_a_host(values, image, tmp_path) -> None:
    containers.write_deployment_files(ROOT, "2.0.0", 1_700_000_000, tmp_path, "registry.example.com/team")
    result = run_helm("template", values, "--name-template=pki", chart=containers.locate_chart(tmp_path, "2.0.0"))
    assert get_pod(parse_objects(result.stdout))["containers"][0]["image"] == image


def test_release_files_name_the_images_of_the_release(tmp_path) -> None:
    containers.write_deployment_files(ROOT, "2.0.0+17.g1a2b3c4d", 1_700_000_000, tmp_path)
    for name in containers.EXAMPLES:
        images = [line for line in (tmp_path / name).read_text().splitlines() if line.lstrip().startswith("image:")]
        assert images
        assert [line for line in images if ":2.0.0-17.g1a2b3c4d" not in line] == []
    with tarfile.open(tmp_path / "acme-manager-chart_2.0.0+17.g1a2b3c4d.tgz") as archive:
        metadata = yaml.safe_load(archive.extractfile("acme-manager/Chart.yaml"))
        assert archive.getmember("acme-manager/files/alerts.yml").isfile()
    assert (metadata["version"], metadata["appVersion"]) == ("2.0.0+17.g1a2b3c4d", "2.0.0-17.g1a2b3c4d")
