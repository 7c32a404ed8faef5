"""The preflight tries what MetalK8s's deployment will do, and its advice leads to the cause."""

import json

import pytest

from tests.lab.clusters import runs_on
from tests.lab.hosts import PILLAR, get, on, run_successfully, runner
from tests.lab.imitation import BOTH_VERSIONS, METALK8S_134, installed
from tests.lab.snapshots import changes, keeps
from tests.lab.test_node_changes import ADDRESSES, write_declaration

pytestmark = [pytest.mark.slow, runs_on(METALK8S_134)]

NODE = "worker-1"
# Its SSH user needs sudo.
SUDO_NODE = "cp-1"
DNF_CONF = "/etc/dnf/dnf.conf"
REPO_FILE = "/etc/yum.repos.d/rocky.repo"
LOCKS = "/etc/dnf/plugins/versionlock.list"
DNF_FAILED = "repositories-dnf-failed"
UNAVAILABLE = "repositories-unavailable"
EXCLUDE = f"echo 'exclude=kube*' >>{DNF_CONF}"
BREAK_SFTP = (
    "sed -i 's,^Subsystem.*,Subsystem sftp /missing/sftp-server,' /etc/ssh/sshd_config;"
    " systemctl restart ssh"
)
REMOTE_REPOSITORY = f"sed -i 's,file://.*,http://ops:s3cret@127.0.0.1:1/os,' {REPO_FILE}"
OPTIONAL_REPOSITORY = (
    "printf '[optional]\\nname=optional\\nbaseurl=http://127.0.0.1:1\\ngpgcheck=0\\n"
    f"skip_if_unavailable=1\\n' >>{REPO_FILE}"
)
LIST_TRACES = (
    "rpm --query --all; find /etc/dnf /etc/yum.repos.d /var/cache /var/lib/dnf /var/log/dnf*"
    " /var/tmp /tmp -maxdepth 2 2>/dev/null | sort"
)


@pytest.fixture
def host():
    """Restore the settings and packages of the worker's host afterwards."""
    on(NODE, "sh", "-ec", "tar -C / -cf /root/settings.tar etc/dnf etc/yum.repos.d etc/ssh")
    yield
    restore = """
        tar -C / -xf /root/settings.tar
        systemctl reset-failed ssh; systemctl restart ssh
        ! rpm --query runc || dnf remove --assumeyes runc
    """
    on(NODE, "sh", "-ec", restore)


def list_findings(name=NODE):
    return runner("preflight", name)[1]["findings"]


@runs_on(*BOTH_VERSIONS)
@keeps(installed)
@pytest.mark.parametrize("name", [NODE, SUDO_NODE])
def test_healthy_host_passes_and_keeps_no_trace(name):
    before = on(name, "sh", "-c", LIST_TRACES).stdout

    assert list_findings(name) == []

    assert on(name, "sh", "-c", LIST_TRACES).stdout == before


@keeps(installed)
@pytest.mark.parametrize(
    ("fault", "code", "quoted", "revealed"),
    [
        pytest.param(BREAK_SFTP, "packages-copy-failed", "Connection closed", "/missing/sftp-server", id="sftp"),
        pytest.param(EXCLUDE, DNF_FAILED, "kubelet-1.34.3-134", "exclude=kube*", id="exclude"),
        pytest.param(f"{OPTIONAL_REPOSITORY}; {EXCLUDE}", DNF_FAILED, "kubelet", "exclude=kube*", id="exclude and optional", marks=pytest.mark.full),
        pytest.param(f"echo 'exclude=python3*' >>{REPO_FILE}", DNF_FAILED, "python3.12", "exclude=python3*", id="python", marks=pytest.mark.full),
        pytest.param(f"echo 'includepkgs=python*' >>{REPO_FILE}", DNF_FAILED, "container-selinux", "includepkgs=", id="includepkgs", marks=pytest.mark.full),
        pytest.param(f"echo 'container-selinux-0:0.1-1.*' >>{LOCKS}", DNF_FAILED, "container-selinux", "container-selinux-0:0.1", id="lock"),
        pytest.param("dnf install --assumeyes podman", DNF_FAILED, "requires runc", "Removing", id="conflict"),
        pytest.param(REMOTE_REPOSITORY, UNAVAILABLE, "'rocky'", "Curl error", id="unreachable"),
        pytest.param(f"{REMOTE_REPOSITORY}; echo proxy=http://127.0.0.1:2 >>{DNF_CONF}", UNAVAILABLE, "port 2", "Curl error", id="proxy", marks=pytest.mark.full),
        pytest.param(f"echo enabled=0 >>{REPO_FILE}", "repositories-none-enabled", "python3.12", "disabled", id="none enabled"),
        pytest.param(f"echo repo_gpgcheck=1 >>{DNF_CONF}; echo repo_gpgcheck=0 >>{REPO_FILE}", "repositories-signature-required", "GPG", None, id="signature"),
    ],
)  # fmt: skip
def test_error_quotes_the_cause_and_its_command_reveals_it(host, fault, code, quoted, revealed):
    on(NODE, "sh", "-ec", fault)

    findings = list_findings()

    [finding] = [each for each in findings if each["code"] != "packages-conflict"]
    assert (finding["code"], finding["severity"]) == (code, "error")
    assert quoted in finding["found"]
    assert "s3cret" not in json.dumps(findings)
    if revealed:
        process = on(NODE, "sh", "-c", finding["commands"][0], stdin="n\n", check=False)
        assert revealed in process.stdout + process.stderr


@keeps(installed)
def test_what_the_deployment_copes_with_is_no_finding(host):
    # It replaces the locks of its own packages, and bypasses the proxy for its own repositories.
    settings = f"""
        echo 'kubelet-0:1.20.0-1.*' >>{LOCKS}
        printf 'proxy=http://127.0.0.1:1\\nassumeyes=1\\n' >>{DNF_CONF}
        {OPTIONAL_REPOSITORY}
        mv /usr/bin/scp /root
    """
    on(NODE, "sh", "-ec", settings)

    findings = list_findings()

    on(NODE, "mv", "/root/scp", "/usr/bin")
    assert findings == []
    assert "kubelet" not in on(NODE, "rpm", "--query", "--all").stdout


@keeps(installed)
def test_disk_is_judged_by_the_eviction_threshold():
    declaration = on("bootstrap", "cat", PILLAR).stdout
    lowered = declaration.replace("thresholds:\n", "thresholds:\n      disk_mb: {node: 5}\n")
    on("bootstrap", "tee", PILLAR, stdin=lowered)
    on(NODE, "mount", "--types=tmpfs", "--options=size=100M,nr_inodes=1M", "tmpfs", "/var/lib/kubelet")  # fmt: skip
    on(NODE, "fallocate", "--length=94M", "/var/lib/kubelet/filler")

    full = list_findings()
    on(NODE, "truncate", "--size=90M", "/var/lib/kubelet/filler")
    freed = list_findings()

    on(NODE, "umount", "/var/lib/kubelet")
    on("bootstrap", "tee", PILLAR, stdin=declaration)
    assert [(each["code"], each["severity"]) for each in full] == [("disk-pressure", "error")]
    assert full[0]["wanted"].startswith("10 MB and ")
    assert freed == []


@pytest.mark.full
@changes(installed)
def test_prepared_host_skips_the_trials_and_a_replacement_runs_them_first():
    run_successfully("prepare", NODE)
    on(NODE, "sh", "-ec", f"{BREAK_SFTP}; {REMOTE_REPOSITORY}")
    assert list_findings() == []
    on(NODE, "sed", "--in-place", "s,http://.*,file:///srv/rocky,", REPO_FILE)
    run_successfully("expand", NODE)
    uid = get("node", NODE)["metadata"]["uid"]
    write_declaration({NODE: {"profile": "worker", "address": ADDRESSES["cp-2"]}})
    on("cp-2", "sh", "-ec", EXCLUDE)

    code, result, _ = runner("replace_node", NODE)

    assert (code, "exclude filtering" in result["error"]["problems"][0]) == (3, True), result
    node = get("node", NODE)
    assert (node["metadata"]["uid"], node["spec"].get("unschedulable")) == (uid, None)
