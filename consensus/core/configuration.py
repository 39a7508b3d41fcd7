"""Validate, encode and decode a group's configuration (its list of members).

The same encoding (version 1, docs/formats.md) is used in configuration entries, snapshot metadata, creation records and
commands of the metadata group (group 0). Equal configurations have equal bytes. Decoding raises `ValueError` for
missing bytes, extra bytes or an invalid configuration.
"""

from __future__ import annotations

import struct

from paramserver.consensus.core.interface import Configuration, Home, NodeId, Payload, ReplicaId

VERSION = 1
MEMBERS_MAX = 1024
ADDRESS_BYTES_MAX = 255
UUID_BYTES = 16
_HEAD = struct.Struct("<BBHHHHQ")  # version, 0, voters, learners, outgoing, homes, next replica
_HOME = struct.Struct("<QHBB")  # replica, node, length of the UUID, length of the address


def problem_of(configuration: Configuration) -> str:
    """Return the reason why a configuration is invalid, or an empty string."""
    voters, learners, outgoing = configuration.voters, configuration.learners, configuration.outgoing
    if not voters:
        return "it has no voters"
    if len(voters) + len(learners) + len(outgoing) > MEMBERS_MAX or len(configuration.homes) > MEMBERS_MAX:
        return f"it has more than {MEMBERS_MAX} members"
    for part in ((*voters, *learners), (*outgoing, *learners)):
        if len(set(part)) != len(part):
            return f"it lists a replica twice: {part}"
    members = members_of(configuration)
    if any(not 0 < member < 2**63 for member in members):
        return f"replica ids must be positive: {sorted(members)}"
    if configuration.next_replica and configuration.next_replica <= max(members):
        return f"next_replica {configuration.next_replica} is not above its members {sorted(members)}"
    homes = [home.replica for home in configuration.homes]
    if len(set(homes)) != len(homes) or not set(homes) <= members:
        return f"homes {homes} do not match the members {sorted(members)}"
    for home in configuration.homes:
        if not 0 < home.node < 2**16 or len(home.uuid) not in (0, UUID_BYTES):
            return f"replica {home.replica} has an invalid node ID or UUID: {home}"
        if len(home.address.encode()) > ADDRESS_BYTES_MAX:
            return f"the address of replica {home.replica} is longer than {ADDRESS_BYTES_MAX} bytes"
    return ""


def members_of(configuration: Configuration) -> frozenset[ReplicaId]:
    """Return all replicas that receive entries: voters, outgoing voters and learners."""
    return frozenset((*configuration.voters, *configuration.outgoing, *configuration.learners))


def next_replica_of(configuration: Configuration) -> ReplicaId:
    """Return the lowest replica ID that a new member may use."""
    return configuration.next_replica or max(members_of(configuration)) + 1


def node_of(configuration: Configuration, replica: ReplicaId) -> NodeId:
    """Return the node that hosts the replica, or 0 if the configuration does not record it."""
    return next((home.node for home in configuration.homes if home.replica == replica), 0)


def encode_configuration(configuration: Configuration) -> bytes:
    """Encode a configuration. Raises `ValueError` if it is invalid."""
    problem = problem_of(configuration)
    if problem:
        raise ValueError(problem)
    voters, learners, outgoing = configuration.voters, configuration.learners, configuration.outgoing
    counts = (len(voters), len(learners), len(outgoing), len(configuration.homes))
    parts = [
        _HEAD.pack(VERSION, 0, *counts, next_replica_of(configuration)),
        struct.pack(f"<{sum(counts[:3])}Q", *voters, *learners, *outgoing),
    ]
    for home in configuration.homes:
        address = home.address.encode()
        parts += [_HOME.pack(home.replica, home.node, len(home.uuid), len(address)), home.uuid, address]
    return b"".join(parts)


def decode_configuration(data: Payload) -> Configuration:
    """Decode a configuration. Raises `ValueError` for an unknown version, a wrong length or invalid contents."""
    view = memoryview(data)
    if len(view) < _HEAD.size:
        raise ValueError(f"a configuration has at least {_HEAD.size} bytes, not {len(view)}")
    version, zero, voter_count, learner_count, outgoing_count, home_count, next_replica = _HEAD.unpack_from(view)
    if version != VERSION:
        raise ValueError(f"configuration of version {version}; this build supports {VERSION}")
    if zero:
        raise ValueError(f"the second byte of a configuration must be 0, not {zero}")
    layout = struct.Struct(f"<{voter_count + learner_count + outgoing_count}Q")
    at = _HEAD.size
    if at + layout.size > len(view):
        raise ValueError(f"a configuration of {len(view)} bytes is too short for its members")
    members = layout.unpack_from(view, at)
    at += layout.size
    homes = []
    for _ in range(home_count):
        if at + _HOME.size > len(view):
            raise ValueError(f"a configuration of {len(view)} bytes is too short for its members' locations")
        replica, node, uuid_bytes, address_bytes = _HOME.unpack_from(view, at)
        at += _HOME.size
        end = at + uuid_bytes + address_bytes
        if end > len(view):
            raise ValueError(f"a configuration of {len(view)} bytes is too short for its members' locations")
        uuid = bytes(view[at : at + uuid_bytes])
        homes.append(Home(replica, node, uuid, bytes(view[at + uuid_bytes : end]).decode()))
        at = end
    if at != len(view):
        raise ValueError(f"{len(view) - at} bytes too many in a configuration")
    learners_end = voter_count + learner_count
    configuration = Configuration(
        voters=members[:voter_count],
        learners=members[voter_count:learners_end],
        outgoing=members[learners_end:],
        homes=tuple(homes),
        next_replica=next_replica,
    )
    problem = problem_of(configuration)
    if problem:
        raise ValueError(problem)
    return configuration
