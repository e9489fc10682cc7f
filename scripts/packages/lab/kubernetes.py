"""Runs a one-node Kubernetes cluster in the lab, with containerd, CoreDNS, local volumes and Traefik as Ingress.

All components are plain processes, because the lab can't pull their images. Root may lack CAP_SYS_RESOURCE, so no
component is allowed to lower its OOM score or to raise a resource limit.
"""

from __future__ import annotations

import json
import resource
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from scripts.packages import images
from scripts.packages.lab.processes import HOST_ADDRESS, make_lab_subfolder, run, start_daemon, wait_until

_SERVICE_NETWORK = "10.96.0.0/16"
_POD_NETWORK = "10.244.0.0/24"
_POD_GATEWAY = "10.244.0.1"  # also the address of CoreDNS
_VOLUME_COUNT = 20

_CONTAINERD_CONFIG = """\
version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "{sandbox_image}"
  restrict_oom_score_adj = true
  disable_apparmor = true
[plugins."io.containerd.grpc.v1.cri".cni]
  bin_dir = "/usr/lib/cni"
  conf_dir = "{cni_folder}"
"""

# The TTL and the cache are kubeadm's defaults. They make DNS return a restarted pod's old address for 30 seconds.
_COREFILE = """\
cluster.local:53 in-addr.arpa:53 {{
  bind {gateway}
  errors
  kubernetes cluster.local in-addr.arpa {{
    kubeconfig {kubeconfig} {context}
    ttl 30
  }}
  cache 30
  loadbalance
}}
example.com:53 {{
  bind {gateway}
  forward . {host}
}}
.:53 {{
  bind {gateway}
  template ANY ANY {{
    rcode NXDOMAIN
  }}
}}
"""


def start_cluster() -> None:
    """Start all components, and wait until the node is ready."""
    folder = make_lab_subfolder("kubernetes")
    run("ip", "route", "add", _SERVICE_NETWORK, "dev", "lab0")  # the lab has no default route
    _start_containerd(folder)
    _start_control_plane(folder)
    _start_node(folder)
    _start_dns(folder)
    _create_volumes()
    _start_ingress_controller(folder)
    wait_until("the node is ready", lambda: run("kubectl", "wait", "--for=condition=Ready", "node/lab"))


def import_image(archive: Path) -> None:
    """Load an image archive onto the node."""
    run("ctr", "--namespace=k8s.io", "images", "import", archive)


def apply(*objects: Mapping[str, Any]) -> None:
    """Create or update Kubernetes objects."""
    run("kubectl", "apply", "--filename=-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def _write_json(path: Path, *documents: object) -> Path:
    path.write_text("\n---\n".join(map(json.dumps, documents)))
    return path


def _start_containerd(folder: Path) -> None:
    cni_folder = make_lab_subfolder("kubernetes/cni")
    addresses = {"type": "host-local", "subnet": _POD_NETWORK, "routes": [{"dst": "0.0.0.0/0"}]}
    bridge = {"type": "bridge", "bridge": "cni0", "isGateway": True, "hairpinMode": True, "ipam": addresses}
    _write_json(cni_folder / "pods.conflist", {"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]})
    sandbox_image = _build_sandbox_image()
    images.write_oci_archive(sandbox_image, folder / "sandbox.tar", 0)
    config = folder / "containerd.toml"
    config.write_text(_CONTAINERD_CONFIG.format(sandbox_image=sandbox_image.reference, cni_folder=cni_folder))
    start_daemon("containerd", "containerd", f"--config={config}")
    wait_until("containerd responds", lambda: run("ctr", "version"))
    import_image(folder / "sandbox.tar")


def _build_sandbox_image() -> images.Image:
    """Return a replacement for the pause image, whose process holds a pod's namespaces. catatonit is static."""
    root = make_lab_subfolder("kubernetes/sandbox")
    (root / "usr/bin").mkdir(parents=True)
    shutil.copy(str(shutil.which("catatonit")), root / "usr/bin")
    program = images.ImageProgram(package="catatonit", description="", data_folder="tmp", arguments=("-P",), ports=())
    return images.Image(name="sandbox", version="1", revision="", program=program, layers=(images.Layer.of(root, 0),))


def _start_control_plane(folder: Path) -> None:
    pki = folder / "pki"
    etcd_url = "http://127.0.0.1:2379"
    start_daemon(
        "etcd",
        *("etcd", f"--data-dir={folder / 'etcd'}", "--unsafe-no-fsync"),
        *(f"--listen-client-urls={etcd_url}", f"--advertise-client-urls={etcd_url}"),
    )
    _create_certificates(folder, pki)
    start_daemon(
        "kube-apiserver",
        "kube-apiserver",
        f"--etcd-servers={etcd_url}",
        f"--advertise-address={HOST_ADDRESS}",
        f"--service-cluster-ip-range={_SERVICE_NETWORK}",
        "--authorization-mode=Node,RBAC",
        f"--client-ca-file={pki}/ca.crt",
        f"--tls-cert-file={pki}/apiserver.crt",
        f"--tls-private-key-file={pki}/apiserver.key",
        f"--kubelet-client-certificate={pki}/apiserver-kubelet-client.crt",
        f"--kubelet-client-key={pki}/apiserver-kubelet-client.key",
        "--kubelet-preferred-address-types=InternalIP",
        "--service-account-issuer=https://kubernetes.default.svc",
        f"--service-account-key-file={pki}/sa.pub",
        f"--service-account-signing-key-file={pki}/sa.key",
    )
    wait_until("the API server is ready", lambda: run("kubectl", "get", "--raw=/readyz"))
    run(
        *("kubectl", "create", "clusterrolebinding", "kubelet-client"),
        *("--clusterrole=system:kubelet-api-admin", "--user=kube-apiserver-kubelet-client"),
    )
    # With leader election, these components would exit whenever the machine is too busy to renew their leases.
    options = (f"--kubeconfig={folder}/super-admin.conf", "--leader-elect=false", "--secure-port=0")
    start_daemon("kube-scheduler", "kube-scheduler", *options)
    start_daemon(
        "kube-controller-manager",
        *("kube-controller-manager", *options),
        *(f"--root-ca-file={pki}/ca.crt", f"--service-account-private-key-file={pki}/sa.key"),
    )


def _create_certificates(folder: Path, pki: Path) -> None:
    """Create the cluster's certificates in `pki`, and the kubeconfig files in `folder`."""
    version = run("kubeadm", "version", "--output=short").strip().replace("+", "-").partition("-")[0]
    node_settings = {
        "apiVersion": "kubeadm.k8s.io/v1beta4",
        "kind": "InitConfiguration",
        "localAPIEndpoint": {"advertiseAddress": HOST_ADDRESS},
        "nodeRegistration": {"name": "lab"},
    }
    cluster_settings = {
        "apiVersion": "kubeadm.k8s.io/v1beta4",
        "kind": "ClusterConfiguration",
        "kubernetesVersion": version,
        "certificatesDir": str(pki),
        "encryptionAlgorithm": "ECDSA-P256",
        "networking": {"serviceSubnet": _SERVICE_NETWORK},
    }
    config = _write_json(folder / "kubeadm.yaml", node_settings, cluster_settings)
    run("kubeadm", "init", "phase", "certs", "all", f"--config={config}")
    run("kubeadm", "init", "phase", "kubeconfig", "all", f"--config={config}", f"--kubeconfig-dir={folder}")


def _start_node(folder: Path) -> None:
    settings = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {"x509": {"clientCAFile": f"{folder}/pki/ca.crt"}},
        "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
        "cgroupDriver": "cgroupfs",
        "oomScoreAdj": 0,
        "maxOpenFiles": resource.getrlimit(resource.RLIMIT_NOFILE)[1],
        "clusterDNS": [_POD_GATEWAY],
        "clusterDomain": "cluster.local",
        "failSwapOn": False,
        "imageGCHighThresholdPercent": 100,
        "evictionHard": {"memory.available": "100Mi"},
    }
    config = _write_json(folder / "kubelet.yaml", settings)
    start_daemon(
        "kubelet", "kubelet", f"--config={config}", f"--kubeconfig={folder}/kubelet.conf", f"--node-ip={HOST_ADDRESS}"
    )
    start_daemon(
        "kube-proxy",
        *("kube-proxy", f"--kubeconfig={folder}/super-admin.conf", f"--cluster-cidr={_POD_NETWORK}"),
        "--oom-score-adj=0",
        "--conntrack-max-per-core=0",  # this limit applies to the whole machine
    )


def _start_dns(folder: Path) -> None:
    run("ip", "link", "add", "cni0", "type", "bridge")
    run("ip", "address", "add", f"{_POD_GATEWAY}/24", "dev", "cni0")
    run("ip", "link", "set", "cni0", "address", "02:00:00:00:00:01", "up")  # otherwise it changes with the pods
    context = run("kubectl", "config", "current-context").strip()
    config = folder / "Corefile"
    config.write_text(
        _COREFILE.format(
            gateway=_POD_GATEWAY, host=HOST_ADDRESS, kubeconfig=folder / "super-admin.conf", context=context
        )
    )
    start_daemon("coredns", "coredns", f"-conf={config}")


def _create_volumes() -> None:
    """Create volumes for claims without a StorageClass. Unlike hostPath volumes, local volumes honor fsGroup."""
    any_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    volumes = [
        {
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": f"volume-{number}"},
            "spec": {
                "capacity": {"storage": "2Gi"},
                "accessModes": ["ReadWriteOnce"],
                "local": {"path": str(make_lab_subfolder(f"kubernetes/volumes/{number}"))},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [any_node]}},
            },
        }
        for number in range(_VOLUME_COUNT)
    ]
    apply(*volumes)


def _start_ingress_controller(folder: Path) -> None:
    start_daemon(
        "traefik",
        *("env", f"KUBECONFIG={folder}/super-admin.conf", "traefik", "--providers.kubernetesingress"),
        f"--entrypoints.web.address={HOST_ADDRESS}:80",
        f"--entrypoints.websecure.address={HOST_ADDRESS}:443",
        "--entrypoints.websecure.http.tls",
        "--serverstransport.insecureskipverify",
        "--global.checknewversion=false",
    )
