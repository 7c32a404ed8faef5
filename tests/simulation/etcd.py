"""etcd's gateway. A member is up while a machine runs etcd with that member's data.

The checks of membership changes are those of etcd before 3.5.30 and 3.6.11. Later versions also
accept a new member while a minority is down.
"""

from __future__ import annotations

from dataclasses import dataclass

from metalk8s_expand.platform.errors import ConflictError, UnreachableError
from tests.simulation import hazards
from tests.simulation.machines import ETCD
from tests.simulation.workloads import Incident

CLUSTER_ID = 7
# After a member has connected, etcd accepts no other for this long.
HEALTH_INTERVAL_S = 5.0
READS = ("list", "status", "range")


@dataclass
class Member:
    id: int
    address: str
    # Empty until it has started.
    name: str = ""
    learner: bool = False
    raft_index: int = 5000
    db_size: int = 1000
    # What its status lists, such as alarms.
    errors: tuple[str, ...] = ()
    # False if a firewall keeps the Salt master from its client port.
    is_reachable: bool = True
    # Whether its disk is too slow for a quorum to rely on it. Its status does not show that.
    is_slow: bool = False
    # The node that was declared at its address when it was added.
    added_for: str = ""

    def as_dict(self):
        return {
            "ID": str(self.id),
            "name": self.name,
            "peerURLs": [f"https://{self.address}:2380"],
            "clientURLs": [f"https://{self.address}:2379"] if self.name else [],
            "isLearner": self.learner,
        }


class Etcd:
    def __init__(self, cluster):
        self._cluster = cluster
        # The members by ID.
        self.listed = {}
        self.led_by = 0
        # Each change, such as "remove 3".
        self.changed = []
        # The reply to each of these changes, such as "add", is lost once.
        self.lost_replies = []
        self._last_id = 100
        self._accepts_members_at = 0.0

    @property
    def voters(self):
        return [member for member in self.listed.values() if not member.learner]

    @property
    def has_quorum(self):
        return self.is_majority_up(self.voters)

    def is_majority_up(self, voters):
        return 2 * sum(map(self.is_up, voters)) > len(voters)

    def is_up(self, member):
        machine = self._cluster.machines.get(member.address)
        return machine is not None and machine.member_id == member.id and machine.runs(ETCD)

    def put(self, member):
        self.listed[member.id] = member

    def set_reachable(self, is_reachable):
        for member in self.listed.values():
            member.is_reachable = is_reachable

    def find(self, address):
        return next((each for each in self.listed.values() if each.address == address), None)

    def settle(self):
        """Let new members start, and elect a leader."""
        if not self.has_quorum and all(member.name for member in self.voters):
            return
        for member in self.listed.values():
            machine = self._cluster.machines.get(member.address)
            if not member.name and machine and machine.runs(ETCD) and not machine.member_id:
                machine.member_id, member.name = member.id, machine.name
                self._accepts_members_at = self._cluster.clock.time + HEALTH_INTERVAL_S
        candidates = [voter.id for voter in self.voters if self.is_up(voter)]
        if candidates and self.led_by not in candidates:
            self.led_by = candidates[0]

    def post(self, url, path, body):
        """Take the place of the client's HTTP request."""
        address = _parse_address(url)
        action = path.rpartition("/")[2]
        return self._cluster.send(
            f"etcd {address} {action}",
            lambda: self._serve(address, action, body),
            is_change=action not in READS,
        )

    def _serve(self, address, action, body):
        server = self.find(address)
        if server is None or not self.is_up(server) or not server.is_reachable:
            raise UnreachableError(f"etcd at {address} does not answer", code="etcd-unreachable")
        response = {"header": {"cluster_id": CLUSTER_ID, "member_id": server.id}}
        if action == "status":
            return response | self._describe(server)
        if server.learner:
            raise UnreachableError("etcdserver: rpc not supported for learner")
        if action == "list":
            return response | {"members": [each.as_dict() for each in self.listed.values()]}
        if not self.has_quorum:
            raise UnreachableError("etcdserver: no leader")
        if action != "range":
            return self._change(server, action, body, response)
        if server.is_slow or self.listed.get(self.led_by, server).is_slow:
            raise UnreachableError(f"etcd at {address} timed out", code="etcd-unreachable")
        return response

    def _change(self, server, action, body, response):
        if action == "add":
            member = self.add(_parse_address(body["peerURLs"][0]), body["isLearner"])
            response["member"] = member.as_dict()
        elif action == "promote":
            self._promote(self._get(body["ID"]))
        elif action == "remove":
            self._remove(self._get(body["ID"]))
        else:
            self._move_leader(server, self._get(body["targetID"]))
        if action in self.lost_replies:
            self.lost_replies.remove(action)
            raise UnreachableError(f"the reply to {action} was lost")
        return response

    def _describe(self, member):
        return {
            "leader": self.led_by if self.has_quorum else 0,
            "isLearner": member.learner,
            "version": "3.6.11",
            "dbSize": member.db_size,
            "raftIndex": member.raft_index,
            "raftAppliedIndex": member.raft_index,
            "errors": member.errors,
        }

    def readmit(self, machine):
        """Do what an operator's ``etcdctl member add`` and a restart of the member do."""
        self._last_id += 1
        machine.member_id = self._last_id
        self.put(Member(self._last_id, machine.address, machine.name))

    def add(self, address, is_learner=True):
        if is_learner and self.has_quorum and not hazards.can_grow(self, self.voters):
            self._cluster.workloads.incidents.append(
                Incident(hazards.TOO_FEW_VOTERS, address, "learner requested")
            )
        is_too_soon = self._cluster.clock.time < self._accepts_members_at
        if is_too_soon or not all(map(self.is_up, self.voters)):
            raise ConflictError("etcdserver: unhealthy cluster")
        if self.find(address):
            raise ConflictError("etcdserver: Peer URLs already exists")
        if is_learner and len(self.voters) < len(self.listed):
            raise ConflictError("etcdserver: too many learner members in cluster")
        self._last_id += 1
        member = self.listed[self._last_id] = Member(self._last_id, address, learner=is_learner)
        for name, entry in self._cluster.pillar["nodes"].items():
            if entry["address"] == address:
                member.added_for = name
        self._record("add", member, "learner added" if is_learner else "voter added")
        return member

    def _promote(self, member):
        if not member.learner:
            raise ConflictError("etcdserver: can only promote a learner member")
        # The leader only compares log positions, so it promotes a learner that has just died.
        if not member.name:
            raise ConflictError("etcdserver: the learner is not in sync with the leader")
        member.learner = False
        self._record("promote", member, "learner promoted")

    def _remove(self, member):
        remaining = [voter for voter in self.voters if voter is not member]
        if not self.is_majority_up(remaining):
            # A real etcd takes seconds to notice a dead peer, so nobody may rely on this.
            self._cluster.record("quorum risked", member.name)
            raise ConflictError("etcdserver: unhealthy cluster")
        del self.listed[member.id]
        self._record("remove", member, "learner removed" if member.learner else "voter removed")

    def _move_leader(self, server, target):
        if server.id != self.led_by:
            raise ConflictError("etcdserver: not leader")
        if target.learner or not self.is_up(target):
            raise ConflictError("etcdserver: bad leader transferee")
        self.led_by = target.id
        self.changed.append(f"move {target.id}")
        self._cluster.record("leadership moved", server.name)

    def _get(self, member_id):
        if int(member_id) not in self.listed:
            raise ConflictError("etcdserver: member not found")
        return self.listed[int(member_id)]

    def _record(self, action, member, event):
        self.changed.append(f"{action} {member.id}")
        self._cluster.record(event, member.name or member.added_for)


def _parse_address(url):
    return url.removeprefix("https://").rpartition(":")[0]
