"""Render the SLS with Salt for the documented declaration.

The tests check that every requisite exists and that every fence is in the right position.
"""

from __future__ import annotations

import base64
import json
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import mock
import pytest
import urllib3
import yaml
from saltfactories.manager import FactoriesManager
from saltfactories.utils.functional import MultiStateResult

from metalk8s_expand.cluster.certificates import signing_policies
from tests import extension
from tests.functional.sls_site import Chunk, Site, documented
from tests.timing import GENEROUS_S

Low = Callable[[str, str, dict[str, Any]], list[Chunk]]
HAND: dict[str, Any] = {}
RUN = {"orchestrate": {"epoch": 6}}
PREPARING: dict[str, Any] = {"orchestrate": {"epoch": 6, "phase": "prepare"}}
JOINING: dict[str, Any] = {"orchestrate": {"epoch": 6, "phase": "join"}}
NEWER = {"orchestrate": {"epoch": 7}}

# The SLS of each minion.
ROLES = {
    "a worker": ("worker-1", "metalk8s.roles.node"),
    "an infra node": ("infra-1", "metalk8s.roles.node"),
    "a control-plane node": ("cp-1", "metalk8s.roles.etcd,metalk8s.roles.master"),
    "the bootstrap node": ("bootstrap", "metalk8s.roles.bootstrap"),
}
# The SLS that renews the certificates of each minion.
RENEWALS = {
    f"certificates of {minion}": (minion, "metalk8s.roles.certificates")
    for minion in ("worker-1", "cp-1", "bootstrap")
}
# These minions may lack the library of this version: a future minion, the API proxy of any node.
UNFENCED = {
    "a host over salt-ssh": ("cp-1", "metalk8s.roles.minion"),
    "another node's API proxy": ("worker-1", "metalk8s.roles.node.apiserver_proxy"),
}
# The two jobs of an expansion on the host of each node.
PHASES: dict[str, tuple[str, str, dict[str, Any]]] = {
    "prepare a worker": ("worker-1", "metalk8s.roles.prepared", PREPARING),
    "prepare a control-plane node": ("cp-1", "metalk8s.roles.prepared", PREPARING),
    "let a worker join": ("worker-1", "metalk8s.roles.node", JOINING),
    "let a control-plane node join": (
        "cp-1",
        "metalk8s.roles.node,metalk8s.roles.etcd,metalk8s.roles.master",
        JOINING,
    ),
}
DEPLOY_NODE = "metalk8s.orchestrate.deploy_node"
PREPARE_NODE = "metalk8s.orchestrate.prepare_node"
RENEW = "metalk8s.orchestrate.renew_certificates"
ONE: dict[str, Any] = {"orchestrate": {"node_name": "worker-1"}}
BY_HAND: dict[str, Any] = {"orchestrate": {"node_name": "cp-1"}}
PREPARED: dict[str, Any] = {"orchestrate": {"node_name": "cp-1", "epoch": 6, "prepared": True}}
DEPLOYMENTS: list[dict[str, Any]] = [
    BY_HAND,
    PREPARED,
    *(
        {"orchestrate": {"node_name": name, "epoch": epoch}}
        for name in ("cp-1", "etcd-1", "worker-1")
        for epoch in (None, 6)
    ),
]


@pytest.fixture(scope="module")
def site(
    salt_factories: FactoriesManager, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    with documented(salt_factories, tmp_path_factory.mktemp("site")) as documented_site:
        yield documented_site


@pytest.fixture(scope="module")
def low(site: Site) -> Low:
    """Return a function that renders an SLS for a minion with this pillar.

    The function returns the states in the order in which Salt runs them.
    """
    rendered: dict[str, Any] = {}

    def render(minion: str, sls: str, pillar: dict[str, Any]) -> list[Chunk]:
        key = json.dumps((minion, sls, pillar))
        if key not in rendered:
            show = site.minion(minion).modules.state.show_low_sls
            rendered[key] = show(sls, pillar=pillar)
        cached = rendered[key]
        assert isinstance(cached, list), cached
        assert all(isinstance(chunk, dict) for chunk in cached), cached
        return cached

    return render


def requisites(chunk: Chunk) -> Iterator[tuple[str, str]]:
    for kind in ("require", "watch", "onchanges", "require_in", "watch_in"):
        for requisite in chunk.get(kind, ()):
            yield from requisite.items()


def fences(chunks: list[Chunk]) -> list[Chunk]:
    return [chunk for chunk in chunks if chunk["state"] == "metalk8s_expand_fence"]


def named(chunks: list[Chunk], identity: str) -> Chunk:
    [matching] = [chunk for chunk in chunks if chunk["__id__"] == identity]
    return matching


@pytest.mark.parametrize("pillar", [HAND, RUN], ids=["by hand", "by a run"])
@pytest.mark.parametrize("where", [*ROLES, *RENEWALS, *UNFENCED])
def test_every_requisite_exists(low: Low, where: str, pillar: dict[str, Any]) -> None:
    chunks = low(*{**ROLES, **RENEWALS, **UNFENCED}[where], pillar)
    existing = {
        (chunk["state"], name) for chunk in chunks for name in (chunk["__id__"], chunk["name"])
    }
    assert [
        requisite
        for chunk in chunks
        for requisite in requisites(chunk)
        if requisite not in existing
    ] == []


@pytest.mark.parametrize("where", [*ROLES, *RENEWALS])
def test_fence_is_first_state_and_aborts_job(low: Low, where: str) -> None:
    first = low(*{**ROLES, **RENEWALS}[where], RUN)[0]
    action = "renew its certificates" if where in RENEWALS else "change this host"
    assert (first["state"], first["fun"], first["__id__"]) == (
        "metalk8s_expand_fence",
        "admitted",
        f"Check the fencing epoch to {action}",
    )
    assert first["failhard"] is True
    assert not list(requisites(first))


@pytest.mark.parametrize("where", ROLES)
@pytest.mark.parametrize(("pillar", "epoch"), [(HAND, None), (RUN, 6)], ids=["by hand", "by a run"])
def test_fence_and_etcd_states_get_epoch(
    low: Low, where: str, pillar: dict[str, Any], epoch: int | None
) -> None:
    chunks = low(*ROLES[where], pillar)
    fenced_states = [
        chunk
        for chunk in chunks
        if chunk["state"] in ("metalk8s_expand_fence", "metalk8s_expand_etcd")
    ]
    assert {chunk.get("epoch") for chunk in fenced_states} == {epoch}
    assert all("epoch" in chunk for chunk in fenced_states)


@pytest.mark.parametrize("where", ["a control-plane node", "the bootstrap node"])
def test_fence_is_repeated_right_before_each_static_pod(low: Low, where: str) -> None:
    chunks = low(*ROLES[where], RUN)
    pods = [
        chunk
        for chunk in chunks
        if chunk["state"] == "metalk8s_expand_host" and "/etc/kubernetes/manifests" in chunk["name"]
    ]
    assert [pod["__id__"] for pod in pods] == [
        f"Run {name}"
        for name in ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler")
    ]
    for pod in pods:
        fence_state = named(
            chunks, pod["__id__"].replace("Run", "Check the fencing epoch to start")
        )
        assert pod["require"] == [{"metalk8s_expand_fence": fence_state["__id__"]}]
        assert "failhard" not in fence_state, "what failed before it must not end the job"
    assert list(requisites(named(chunks, "Check the fencing epoch to start etcd"))) == [
        ("file", "Write the static Pod etcd"), ("metalk8s_expand_etcd", "Add the etcd member as a learner"),
        ("metalk8s_expand_host", "Wait for the Node to be Ready"),
    ]  # fmt: skip
    needed = list(requisites(named(chunks, "Check the fencing epoch to start kube-apiserver")))
    assert {
        ("file", "Write the static Pod kube-apiserver"),
        ("metalk8s_expand_etcd", "Promote the etcd member"),
    } <= set(needed)
    assert {
        ("metalk8s_expand_artifacts", "Import the images"),
        ("metalk8s_expand_certificates", "Issue the certificates"),
    } <= set(needed)


def test_only_api_server_waits_for_promotion(low: Low) -> None:
    chunks = low(*ROLES["a control-plane node"], RUN)
    promotion, etcd = (
        ("metalk8s_expand_etcd", "Promote the etcd member"),
        ("metalk8s_expand_host", "Run etcd"),
    )
    for name in ("kube-controller-manager", "kube-scheduler"):
        needed = list(requisites(named(chunks, f"Check the fencing epoch to start {name}")))
        assert etcd in needed
        assert promotion not in needed
        assert named(chunks, f"Run {name}")["require_in"] == [dict([promotion])]
    assert promotion in list(
        requisites(named(chunks, "Check the fencing epoch to start kube-apiserver"))
    )


@pytest.mark.parametrize("where", UNFENCED)
def test_sls_for_minion_without_library_has_no_fence(low: Low, where: str) -> None:
    assert fences(low(*UNFENCED[where], RUN)) == []


@pytest.mark.parametrize("where", [*ROLES, *UNFENCED])
def test_states_hold_and_show_no_secret(low: Low, where: str) -> None:
    """Salt stores rendered states and their returns in files of its cache."""
    chunks = low(*{**ROLES, **UNFENCED}[where], RUN)
    assert "PRIVATE KEY" not in json.dumps(chunks)
    secret = [
        chunk
        for chunk in chunks
        if str(chunk.get("name")).endswith((".key", "/encryption.conf", ".conf"))
    ]
    private = [
        chunk for chunk in secret if chunk["state"] == "x509" or "/etc/kubernetes" in chunk["name"]
    ]
    assert {chunk["mode"] for chunk in private if "mode" in chunk} <= {"0600"}
    for chunk in private:
        if chunk["name"].endswith(("sa.key", "encryption.conf")) and chunk["state"] == "file":
            assert chunk["show_changes"] is False
            assert "contents" not in chunk


def test_file_missing_on_the_ca_node_is_named(site: Site) -> None:
    lost = ["pki/ca.crt", "pki/encryption.conf", "pki/front-proxy-ca.crt", "pki/sa.key"]
    contents = {path: path.read_text() for path in (site.kubernetes / name for name in lost)}
    try:
        for path in contents:
            path.write_text("")
        show = site.minion("cp-2").modules.state.show_low_sls
        chunks = show("metalk8s.roles.node,metalk8s.roles.master", pillar=RUN)
    finally:
        for path, text in contents.items():
            path.write_text(text)
    failures = [
        (named(chunks, state)["name"], chunk["comment"])
        for chunk in chunks
        if chunk["fun"] == "fail_without_changes"
        for _, state in requisites(chunk)
    ]
    # The message names the path that the master reads, which differs for one of the files.
    assert {message.split(" of bootstrap is missing")[0] for _, message in failures} == {
        f"/etc/kubernetes/{name}" for name in lost
    }
    assert all(
        message.endswith(f"{path} of another control-plane node") for path, message in failures
    )


def test_encryption_key_is_generated_on_host(low: Low, tmp_path: Path) -> None:
    command = named(
        low(*ROLES["the bootstrap node"], RUN), "Generate the encryption configuration"
    )["name"]
    path = tmp_path / "encryption.conf"
    keys = set()
    for _ in range(2):
        subprocess.run(
            ["sh", "-c", command.replace("/etc/kubernetes", str(tmp_path))],
            check=True,
            timeout=GENEROUS_S,
            umask=0,
        )
        [resource] = yaml.safe_load(path.read_text())["resources"]
        keys.add(resource["providers"][0]["secretbox"]["keys"][0]["secret"])
        assert path.stat().st_mode & 0o777 == 0o600
    assert [len(base64.b64decode(key)) for key in keys] == [32, 32]
    assert not any(key in command for key in keys)


def test_epoch_is_merged_into_pillar_of_minion(low: Low) -> None:
    plain_pillar, merged_pillar = (
        low("cp-1", "pillar", pillar)[0]["pillar"] for pillar in (HAND, RUN)
    )
    assert plain_pillar["metalk8s"]["node"]["address"] == "10.200.0.11"
    assert merged_pillar == {**plain_pillar, **RUN}


class TestDeployNode:
    @pytest.mark.parametrize("pillar", DEPLOYMENTS, ids=json.dumps)
    def test_every_requisite_exists(self, low: Low, pillar: dict[str, Any]) -> None:
        chunks = low("bootstrap", DEPLOY_NODE, pillar)
        existing = {(chunk["state"], chunk["__id__"]) for chunk in chunks}
        assert [
            requisite
            for chunk in chunks
            for requisite in requisites(chunk)
            if requisite not in existing
        ] == []

    @pytest.mark.parametrize(
        ("name", "roles", "proxies"),
        [
            ("cp-1", ["metalk8s.roles.etcd", "metalk8s.roles.master"], True),
            ("etcd-1", ["metalk8s.roles.etcd"], False),
            ("worker-1", [], False),
        ],
    )
    def test_node_joins_with_its_roles(
        self, low: Low, name: str, roles: list[str], proxies: bool
    ) -> None:
        chunks = low("bootstrap", DEPLOY_NODE, {"orchestrate": {"node_name": name, "epoch": 6}})
        joining = named(chunks, f"Join {name} to the cluster")
        assert joining["sls"] == ["metalk8s.roles.node", *roles]
        proxy_states = [
            chunk for chunk in chunks if chunk["__id__"].startswith("Let every API proxy")
        ]
        assert bool(proxy_states) == proxies

    def test_jobs_of_node_get_only_epoch_and_phase(self, low: Low) -> None:
        chunks = low("bootstrap", DEPLOY_NODE, {"orchestrate": {"node_name": "cp-1", "epoch": 6}})
        job_pillars = {chunk["__id__"]: chunk["pillar"] for chunk in chunks if chunk.get("pillar")}
        assert job_pillars == {"Prepare cp-1": PREPARING, "Join cp-1 to the cluster": JOINING}

    def test_manual_jobs_have_no_epoch(self, low: Low) -> None:
        job_pillars = [
            chunk["pillar"]["orchestrate"]
            for chunk in low("bootstrap", DEPLOY_NODE, BY_HAND)
            if "pillar" in chunk
        ]
        assert job_pillars == [{"phase": "prepare"}, {"phase": "join"}]

    def test_host_that_the_run_has_prepared_is_not_prepared_again(self, low: Low) -> None:
        all_states = [chunk["__id__"] for chunk in low("bootstrap", DEPLOY_NODE, BY_HAND)]
        remaining_states = [chunk["__id__"] for chunk in low("bootstrap", DEPLOY_NODE, PREPARED)]
        preparation = [chunk["__id__"] for chunk in low("bootstrap", PREPARE_NODE, BY_HAND)]
        assert all_states == preparation + remaining_states
        assert preparation == [
            "Run the minion of cp-1",
            "Prepare cp-1",
        ]


class TestPhases:
    """One job prepares a host, and another joins it to the cluster."""

    @pytest.mark.parametrize("where", PHASES)
    def test_every_requisite_exists(self, low: Low, where: str) -> None:
        chunks = low(*PHASES[where])
        existing = {
            (chunk["state"], name) for chunk in chunks for name in (chunk["__id__"], chunk["name"])
        }
        assert [
            requisite
            for chunk in chunks
            for requisite in requisites(chunk)
            if requisite not in existing
        ] == []

    @pytest.mark.parametrize("where", PHASES)
    def test_fence_comes_first(self, low: Low, where: str) -> None:
        assert low(*PHASES[where])[0]["__id__"] == "Check the fencing epoch to change this host"

    @pytest.mark.parametrize("node", ["a worker", "a control-plane node"])
    def test_preparation_does_nothing_that_the_cluster_sees(self, low: Low, node: str) -> None:
        chunks = low(*PHASES[f"prepare {node}"])
        assert not [chunk for chunk in chunks if chunk["state"] == "metalk8s_expand_etcd"]
        assert not [chunk for chunk in chunks if chunk["__id__"] == "Run the kubelet"]
        started = [
            chunk
            for chunk in chunks
            if chunk["state"] == "metalk8s_expand_host"
            and "/etc/kubernetes/manifests" in chunk["name"]
        ]
        assert started == []
        assert "/etc/kubernetes" not in json.dumps(chunks)

    def test_two_phases_do_all_that_one_job_does(self, low: Low) -> None:
        def done(chunks: list[Chunk]) -> set[str]:
            return {chunk["__id__"] for chunk in chunks}

        for node, where in (("a worker", "a worker"), ("a control-plane node",) * 2):
            apart = done(low(*PHASES[f"prepare {node}"])) | done(low(*PHASES[f"let {node} join"]))
            assert apart == done(low(*ROLES[where], RUN))

    def test_images_are_those_of_the_roles(self, low: Low) -> None:
        def images(where: str) -> set[str]:
            actual = named(low(*PHASES[where]), "Import the images")["images"]
            return {image["url"].rpartition("/")[2].removesuffix(".tar") for image in actual}

        common = {"pause", "kube-proxy", "flannel", "busybox"}
        assert images("prepare a worker") == common
        assert images("prepare a control-plane node") == common | {
            "etcd",
            "kube-apiserver",
            "kube-controller-manager",
            "kube-scheduler",
        }


def places(chunks: list[Chunk]) -> dict[str, str]:
    """Return the path of each signed certificate, by purpose."""
    signed = named(chunks, "Issue the certificates")
    assert set(signed["contents"]) == set(signed["certificates"])
    return dict(signed["certificates"])


class TestCertificates:
    @pytest.mark.parametrize(
        ("minion", "roles"),
        [
            ("worker-1", ["node"]),
            ("infra-1", ["infra"]),
            ("cp-1", ["master", "etcd"]),
            ("bootstrap", ["bootstrap", "master", "etcd", "infra"]),
        ],
    )
    def test_roles_sign_paths_of_signing_policies(
        self, low: Low, minion: str, roles: list[str]
    ) -> None:
        """The roles request the certificates that the library lists, renews and reports."""
        [sls] = [sls for name, sls in ROLES.values() if name == minion]
        assert places(low(minion, sls, HAND)) == signing_policies.list_paths(roles)
        if minion != "infra-1":
            assert places(
                low(minion, "metalk8s.roles.certificates", HAND)
            ) == signing_policies.list_paths(roles)

    def test_renewal_changes_only_served_certificates(self, low: Low) -> None:
        chunks = low("cp-1", "metalk8s.roles.certificates", HAND)
        assert {(chunk["state"], chunk["fun"]) for chunk in chunks} == {
            ("metalk8s_expand_fence", "admitted"), ("file", "managed"),
            ("metalk8s_expand_certificates", "signed"), ("metalk8s_expand_certificates", "served"),
        }  # fmt: skip
        last = chunks[-1]
        assert (last["certificates"], last["address"]) == (
            signing_policies.list_paths(["master", "etcd"]),
            "10.200.0.11",
        )
        assert list(requisites(last)) == [
            ("metalk8s_expand_certificates", "Issue the certificates")
        ]

    @pytest.mark.parametrize("pillar", [HAND, ONE, RUN], ids=["all", "one", "by a run"])
    def test_every_requisite_of_renewal_exists(self, low: Low, pillar: dict[str, Any]) -> None:
        chunks = low("bootstrap", RENEW, pillar)
        existing = {(chunk["state"], chunk["__id__"]) for chunk in chunks}
        assert [
            requisite
            for chunk in chunks
            for requisite in requisites(chunk)
            if requisite not in existing
        ] == []
        assert {json.dumps(chunk["pillar"]) for chunk in chunks if chunk.get("pillar")} == (
            {json.dumps(RUN)} if pillar == RUN else set()
        )

    def test_control_plane_is_renewed_serially_and_other_nodes_in_batches(self, low: Low) -> None:
        chunks = low("bootstrap", RENEW, HAND)
        renewed = [chunk for chunk in chunks if chunk["__id__"].startswith("Renew")]
        assert [
            chunk["tgt"] if isinstance(chunk["tgt"], str) else len(chunk["tgt"])
            for chunk in renewed
        ] == [
            "bootstrap",
            "cp-1",
            12,
            12,
            6,
        ], "never as many as would keep all of the master's workers waiting for each other"
        assert ("metalk8s_expand_node", "Check the health of bootstrap") in list(
            requisites(renewed[1])
        )
        assert list(requisites(named(chunks, "Check the health of bootstrap"))) == [
            ("salt", "Renew the certificates of bootstrap")
        ]
        assert chunks[0]["__id__"] == "Refresh the signing policies"
        assert (chunks[-1]["__id__"], chunks[-1]["fun"]) == (
            "Report the unresponsive minions of w-98, w-99",
            "fail_without_changes",
        ), "minions that are down are named at the end, and delay no batch"
        assert "do not respond" in chunks[-1]["comment"]

    def test_renewal_of_single_node_targets_bootstrap_and_node(self, low: Low) -> None:
        assert [chunk["tgt"] for chunk in low("bootstrap", RENEW, ONE)] == [
            "bootstrap",
            ["worker-1"],
            ["worker-1"],
        ]


@pytest.fixture(scope="module")
def without_api(site: Site) -> dict[str, list[Any]]:
    """Render SLS for the CA's node and for cp-1 while the API is unreachable."""
    kubeconfig = {
        "apiVersion": "v1", "kind": "Config", "current-context": "x",
        "clusters": [{"name": "x", "cluster": {"server": "http://127.0.0.1:1"}}],
        "users": [{"name": "x", "user": {}}], "contexts": [{"name": "x", "context": {"cluster": "x", "user": "x"}}],
    }  # fmt: skip
    sls_by_minion = {
        "bootstrap": ["pillar"],
        "cp-1": ["pillar", "metalk8s.roles.certificates", "metalk8s.roles.etcd"],
    }
    kubeconfig_path = site.base / "absent"
    kubeconfig_path.write_text(json.dumps(kubeconfig))
    # A minion's loaders cache the pillar that they were created with.
    site.minion.cache_clear()
    try:
        # Each rendering queries the API. Skip the delay between retries.
        with mock.patch.object(urllib3.Retry, "sleep"):
            return {
                name: [site.minion(name).modules.state.show_low_sls(sls) for sls in sls_names]
                for name, sls_names in sls_by_minion.items()
            }
    finally:
        kubeconfig_path.unlink()
        site.minion.cache_clear()


class TestUnavailableApi:
    """The API is unavailable.

    The cause may be an expired certificate of the administrator or of the API servers.
    """

    def test_renewal_is_rendered_but_etcd_role_is_not(
        self, without_api: dict[str, list[Any]]
    ) -> None:
        pillar, renewal, etcd = without_api["cp-1"]
        assert "127.0.0.1" in pillar[0]["pillar"]["metalk8s"]["api_error"]
        assert places(renewal) == signing_policies.list_paths(["master", "etcd"])
        assert all(isinstance(line, str) for line in etcd), "it needs to know the other members"

    def test_ca_keeps_signing_policies_of_declared_nodes(
        self, without_api: dict[str, list[Any]]
    ) -> None:
        policies = without_api["bootstrap"][0][0]["pillar"]["x509_signing_policies"]
        assert {"bootstrap/admin", "cp-1/etcd-peer", "worker-1/kubelet-server"} <= set(policies)


@pytest.fixture(scope="module")
def applied(site: Site) -> dict[str, MultiStateResult]:
    """Return the results on a host that has recorded epoch 7, in the order of execution."""
    site.epoch.write_text("7\n")
    apply = site.minion("cp-1").modules.state.apply
    jobs = {
        "older": apply("host", pillar=RUN),
        "same": apply("host", pillar=NEWER),
        "by hand": apply("host"),
        # Without test=True, a mistake would change this machine.
        "member": apply("member", pillar=RUN, test=True),
    }
    assert site.epoch.read_text() == "7\n"
    return jobs


class TestApplied:
    """Apply the real fence macros around harmless states."""

    def test_rejecting_fence_prevents_all_states(
        self, applied: dict[str, MultiStateResult]
    ) -> None:
        [fence_state] = applied["older"]
        assert fence_state.result is False
        assert (
            "this job has the epoch 6, but a job with the epoch 7 has already run on this host"
            in fence_state["comment"]
        )

    @pytest.mark.parametrize("job", ["same", "by hand"])
    def test_admitting_fence_changes_nothing(
        self, applied: dict[str, MultiStateResult], job: str
    ) -> None:
        assert [state.result for state in applied[job]] == [True] * 5
        fences = [state for state in applied[job] if "Check the fencing epoch" in state.id]
        assert [state.changes for state in fences] == [{}, {}]

    def test_older_job_does_not_change_etcd_member(
        self, applied: dict[str, MultiStateResult]
    ) -> None:
        assert [(state.result, state.changes) for state in applied["member"]] == [
            (False, {}),
            (False, {}),
        ]
        assert all(
            "the epoch 6, but a job with the epoch 7" in state["comment"]
            for state in applied["member"]
        )


@pytest.mark.slow
def test_ca_is_created_once_and_renewed_only_on_request(site: Site) -> None:
    """Apply the CA role in a temporary directory, with certificates that expire in 30 days."""
    pki, source = site.base / "pki", extension.served("roles") / "ca" / "init.sls"
    text = source.read_text().replace("/etc/kubernetes/pki", str(pki))
    (site.base / "srv" / "own_ca.sls").write_text(
        text.replace("days_valid: 3650", "days_valid: 30")
    )

    def apply(**pillar: Any) -> MultiStateResult:
        return site.minion("bootstrap").modules.state.apply("own_ca", pillar={"metalk8s": pillar})

    def files() -> dict[str, bytes]:
        return {str(path): path.read_bytes() for path in pki.rglob("*.*")}

    first_run = apply()
    assert all(state.result for state in first_run), first_run
    before = files()
    assert len(before) == 6
    assert not any(state.changes for state in apply())
    assert files() == before

    (pki / "ca.key").rename(site.base / "backup")
    lost = apply()
    assert "ca.key is missing, but" in lost["Check that no CA key is lost"]["comment"]
    assert not any(state.changes for state in lost)
    assert not (pki / "ca.key").exists()
    (site.base / "backup").rename(pki / "ca.key")

    renewed = apply(renew_authorities=True)
    assert all(state.result for state in renewed), renewed
    changed = {Path(path).name for path, content in files().items() if content != before[path]}
    assert changed == {"ca.crt", "front-proxy-ca.crt"}
