"""A Kubernetes of one node, which stores its objects in Understudy. Its addresses exist only in the box."""

import json
import resource
import secrets
from pathlib import Path
from subprocess import Popen

import images
from commands import kubectl, run, start, until

ADDRESS = "10.244.0.1"
PODS = "10.244.0.0/24"
SERVICES = "10.96.0.0/24"
KUBECONFIG = "--kubeconfig=.kube/config"
VOLUMES = 48


class Store:
    """The three servers that take the place of etcd."""

    NUMBERS = ("1", "2", "3")
    ENDPOINTS = "--endpoints=" + ",".join(f"127.0.0.{number}:7401" for number in NUMBERS)
    ETCD_URLS = ",".join(f"http://127.0.0.{number}:2379" for number in NUMBERS)

    def __init__(self) -> None:
        self.servers: dict[str, Popen[bytes]] = {}
        for number in self.NUMBERS:
            self.start(f"store-{number}")
        self.wait_healthy()

    def start(self, name: str) -> None:
        host = f"127.0.0.{name.removeprefix('store-')}"
        self.servers[name] = start(
            "understudy",
            "server",
            f"--name={name}",
            f"--data-dir=/var/lib/{name}",
            f"--listen={host}:7401",
            f"--peer-listen={host}:7500",
            f"--etcd-listen={host}:2379",
            "--initial-cluster=" + ",".join(f"store-{number}=127.0.0.{number}:7500" for number in self.NUMBERS),
            "--memory=1GiB",
            "--adaptive-timeout=off",
            "--primary-timeout=3s",
            log=name,
        )

    def wait_healthy(self) -> None:
        for name in self.servers:
            run("understudy", "status", self.ENDPOINTS, f"--wait-for={name}", "--timeout=2min")

    def primary(self) -> str:
        status = run("understudy", "status", self.ENDPOINTS, "--output=json", "--timeout=30s")
        return str(json.loads(status)["primary"])

    def kill_primary(self) -> None:
        """Starts the server again when another one has taken over."""
        name = until("the primary of the store", self.primary)
        self.servers[name].kill()
        self.servers[name].wait()
        until("a new primary of the store", lambda: self.primary() != name)

        self.start(name)
        self.wait_healthy()


def start_kubernetes(dns_ttl_seconds: int) -> Store:
    create_network()
    start_containerd()
    store = Store()
    start_api_server()
    images.load()
    until("the API server", lambda: kubectl("get", "--raw=/readyz"))

    start_controllers()
    start_kubelet()
    start_dns(dns_ttl_seconds)
    create_volumes()
    kubectl("label", "namespace/default", "pod-security.kubernetes.io/enforce=restricted")
    until("the node", lambda: kubectl("wait", "--for=condition=Ready", "node/node"))
    until("the controllers", lambda: kubectl("get", "serviceaccount/default"))
    return store


def create_network() -> None:
    # Without an address of its own, a bridge changes it when pods come and go.
    run("ip", "link", "add", "cni0", "address", "02:00:00:00:00:01", "type", "bridge")
    run("ip", "address", "add", f"{ADDRESS}/24", "dev", "cni0")
    run("ip", "link", "set", "cni0", "up")
    run("ip", "route", "add", SERVICES, "dev", "cni0")

    addresses = {"type": "host-local", "subnet": PODS, "routes": [{"dst": SERVICES}]}
    bridge = {"type": "bridge", "bridge": "cni0", "isGateway": True, "hairpinMode": True, "ipam": addresses}
    Path("cni").mkdir()
    Path("cni/pods.conflist").write_text(json.dumps({"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]}))


def start_containerd() -> None:
    Path("containerd.toml").write_text(f"""
        version = 2
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "{images.SANDBOX}"
        restrict_oom_score_adj = true
        cni = {{bin_dir = "/usr/lib/cni", conf_dir = "{Path.cwd()}/cni"}}
    """)
    start("containerd", "--config=containerd.toml")


def start_api_server() -> None:
    request = "req -x509 -newkey rsa:2048 -nodes -keyout kube.key -out kube.crt -subj /CN=kube"
    run("openssl", *request.split(), "-addext", f"subjectAltName=IP:{ADDRESS}")
    token = secrets.token_hex()
    Path("tokens.csv").write_text(f"{token},admin,admin,system:masters\n")

    kubectl("config", "set-cluster", "box", f"--server=https://{ADDRESS}:6443", "--certificate-authority=kube.crt")
    kubectl("config", "set-credentials", "box", f"--token={token}")
    kubectl("config", "set-context", "box", "--cluster=box", "--user=box")
    kubectl("config", "use-context", "box")

    start(
        "kube-apiserver",
        f"--etcd-servers={Store.ETCD_URLS}",
        f"--bind-address={ADDRESS}",
        f"--advertise-address={ADDRESS}",
        "--tls-cert-file=kube.crt",
        "--tls-private-key-file=kube.key",
        "--token-auth-file=tokens.csv",
        "--authorization-mode=RBAC",
        f"--service-cluster-ip-range={SERVICES}",
        "--service-account-key-file=kube.key",
        "--service-account-signing-key-file=kube.key",
        "--service-account-issuer=https://kubernetes.default.svc",
        "--kubelet-preferred-address-types=InternalIP",
    )


def start_controllers() -> None:
    common = [KUBECONFIG, "--leader-elect=false", "--secure-port=0"]
    start("kube-scheduler", *common)
    start(
        "kube-controller-manager",
        *common,
        "--service-account-private-key-file=kube.key",
        "--root-ca-file=kube.crt",
        "--flex-volume-plugin-dir=/var/lib/kubelet/flex",
    )


def start_kubelet() -> None:
    """The kubelet and the proxy evict nothing, and change no limit of the kernel."""
    config = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "address": ADDRESS,
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "cgroupDriver": "cgroupfs",
        "clusterDNS": [ADDRESS],
        "clusterDomain": "cluster.local",
        "enforceNodeAllocatable": [],
        "evictionHard": {"memory.available": "0%"},
        "failCgroupV1": False,
        "failSwapOn": False,
        "imageGCHighThresholdPercent": 100,
        "maxOpenFiles": resource.getrlimit(resource.RLIMIT_NOFILE)[1],
        "oomScoreAdj": 0,
        "protectKernelDefaults": True,
        "resolvConf": "",
        "volumePluginDir": "/var/lib/kubelet/flex",
    }
    Path("kubelet.json").write_text(json.dumps(config))
    start("kubelet", KUBECONFIG, "--config=kubelet.json", f"--node-ip={ADDRESS}")
    start(
        "kube-proxy",
        KUBECONFIG,
        f"--cluster-cidr={PODS}",
        "--oom-score-adj=0",
        "--conntrack-max-per-core=0",
        "--conntrack-tcp-timeout-established=0",
        "--conntrack-tcp-timeout-close-wait=0",
    )


def start_dns(ttl_seconds: int) -> None:
    """Serves the pods, and on loopback the other processes of the box."""
    Path("Corefile").write_text(f"""
        .:53 {{
            bind {ADDRESS} 127.0.0.1
            kubernetes cluster.local {{
                kubeconfig .kube/config box
                ttl {ttl_seconds}
            }}
            cache {ttl_seconds}
        }}
    """)
    start("coredns")


def create_volumes() -> None:
    """Local volumes honour fsGroup, unlike those of the type hostPath. Each is used once."""
    any_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    storage_class = {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
        "provisioner": "kubernetes.io/no-provisioner",
        "allowVolumeExpansion": True,
    }
    kubectl("create", "--filename=-", stdin=json.dumps(storage_class))

    volumes = []
    for number in range(VOLUMES):
        path = Path(f"/var/lib/volumes/volume-{number}")
        (path / "lost+found").mkdir(mode=0o700, parents=True)
        spec = {
            "storageClassName": "local",
            "capacity": {"storage": "20Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": str(path)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [any_node]}},
        }
        volumes.append({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": path.name}, "spec": spec})
    kubectl("create", "--filename=-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": volumes}))
