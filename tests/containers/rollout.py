"""Runs deploy/kubernetes/restart against a real API server and controller manager. The test plays the kubelet."""

import json
import subprocess
import tempfile
import time
from pathlib import Path

MANIFESTS = Path(__file__).resolve().parents[2] / "deploy/kubernetes"
WORK = Path(tempfile.mkdtemp())
CONFIG = ["--kubeconfig", str(WORK / "kubeconfig")]
OPTIONS = [*CONFIG, "--cache-dir", str(WORK / "cache")]
TIMEOUT_S = 180


def kubectl(*arguments):
    return subprocess.run(["kubectl", *OPTIONS, *arguments], check=True, capture_output=True, text=True).stdout


def start_control_plane():
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["openssl", "genrsa", "-out", WORK / "key", "2048"], check=True, capture_output=True)
    (WORK / "tokens").write_text("secret,admin,admin,system:masters\n")
    kubectl("config", "set-cluster", "test", "--server=https://127.0.0.1:6443", "--insecure-skip-tls-verify")
    kubectl("config", "set-credentials", "admin", "--token=secret")
    kubectl("config", "set-context", "test", "--cluster=test", "--user=admin")
    kubectl("config", "use-context", "test")

    def spawn(command):
        subprocess.Popen(command.split(), stdout=subprocess.DEVNULL, stderr=(WORK / command.split()[0]).open("w"))

    spawn(f"etcd --data-dir {WORK}/data --unsafe-no-fsync")
    spawn(
        f"kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir {WORK}/certs --token-auth-file {WORK}/tokens "
        f"--service-account-key-file {WORK}/key --service-account-signing-key-file {WORK}/key "
        "--service-account-issuer test --bind-address 127.0.0.1 --advertise-address 192.0.2.1 "
        "--service-cluster-ip-range 198.51.100.0/24 --disable-admission-plugins ServiceAccount"
    )
    is_up = ["kubectl", *OPTIONS, "get", "--raw", "/readyz"]
    wait_until("the API server is ready", lambda: subprocess.run(is_up, capture_output=True).returncode == 0)
    spawn(f"kube-controller-manager {' '.join(CONFIG)} --controllers statefulset,disruption --leader-elect=false --secure-port 0")


def wait_until(description, condition):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out: {description}; the logs are in {WORK}"
        time.sleep(0.3)
    print(f"ok: {description}", flush=True)


def list_pods():
    items = json.loads(kubectl("get", "pods", "-l", "app.kubernetes.io/name=dynamomini", "-o", "json"))["items"]
    return {pod["metadata"]["name"]: pod for pod in items}


def is_ready(pod):
    return any(one["type"] == "Ready" and one["status"] == "True" for one in pod["status"].get("conditions", []))


def set_ready(name, ready):
    now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(ready), "lastTransitionTime": now}]}
    kubectl("patch", "pod", name, "--subresource=status", "--type=merge", "-p", json.dumps({"status": status}))


def run_kubelet(broken=(), min_ready=0):
    """Makes every pod ready except the broken ones. Returns the images of the pods that were ready before."""
    pods = list_pods()
    ready = [pod["spec"]["containers"][0]["image"] for pod in pods.values() if is_ready(pod)]
    assert len(ready) >= min_ready, f"only {len(ready)} pods are ready"
    for name, pod in pods.items():
        if pod["status"]["phase"] != "Running" or is_ready(pod) == (name in broken):
            set_ready(name, name not in broken)
    return ready


def update(image):
    kubectl("set", "image", "statefulset/dynamomini", f"node={image}")
    return subprocess.Popen(["bash", MANIFESTS / "restart", *OPTIONS])


def finish(restart, image):
    wait_until(f"the update to {image} keeps a quorum", lambda: run_kubelet(min_ready=2) and restart.poll() is not None)
    assert (restart.returncode, run_kubelet()) == (0, [image] * 3)


start_control_plane()
print(kubectl("version"), end="")
kubectl("label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")
kubectl("apply", "--validate=strict", "-f", str(MANIFESTS))
kubectl("patch", "statefulset/dynamomini", "-p", '{"spec": {"minReadySeconds": 3}}')
wait_until("three pods are ready", lambda: len(run_kubelet()) == 3)
finish(update("second"), "second")

# The pod that is already unready is replaced first, and nothing else happens for as long as it stays unready.
BROKEN = ["dynamomini-1"]
run_kubelet(BROKEN)
restart = update("third")
wait_until(
    "the unready pod is replaced first",
    lambda: run_kubelet(BROKEN, 2) and "third" in json.dumps(list_pods().get(BROKEN[0], {}).get("spec")),
)
observed_until = time.monotonic() + 10
while time.monotonic() < observed_until:
    assert run_kubelet(BROKEN, 2) == ["second"] * 2

# Another pod fails between two steps. The budget must then protect the next pod.
run_kubelet(["dynamomini-2"], 2)
observed_until = time.monotonic() + 15
while time.monotonic() < observed_until:
    assert run_kubelet(["dynamomini-2"], 2) == ["second", "third"]
print("ok: no healthy pod is evicted while another is unready", flush=True)
finish(restart, "third")
