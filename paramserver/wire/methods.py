"""Lists each RPC of `paramserver.v1` with the role that it requires. Everything else comes from the descriptors."""

from __future__ import annotations

from enum import IntEnum, StrEnum
from typing import Any

from paramserver.v1 import paramserver_pb2, reader_pb2

STUBS: dict[str, Any] = {
    service: stubs for stubs in (paramserver_pb2, reader_pb2) for service in stubs.DESCRIPTOR.services_by_name
}
"""The module with the messages of each service."""
PROBE = "/paramserver.v1.Quorum/Probe"
"""The stream on which a node sends the probes of its quorum reads. Only nodes call it, so no `.proto` file has it."""


class Role(IntEnum):
    """Each role may also make the calls of the roles before it. The first three have the numbers of a token's roles."""

    READER = 1
    WORKER = 2
    ADMIN = 3
    NODE = 4


class Method(StrEnum):
    """An RPC. Its value has the form `Service/Method`, and `path` is its name in gRPC.

    `request` and `response` are the classes of its messages.
    """

    role: Role
    path: str
    request: Any
    response: Any
    streams_requests: bool
    streams_responses: bool

    def __new__(cls, name: str, role: Role = Role.ADMIN) -> Method:
        method = str.__new__(cls, name)
        service, _, call = name.partition("/")
        pb = STUBS[service]
        described = pb.DESCRIPTOR.services_by_name[service].methods_by_name[call]
        method._value_, method.role, method.path = name, role, f"/{pb.DESCRIPTOR.package}.{name}"
        method.request = getattr(pb, described.input_type.name)
        method.response = getattr(pb, described.output_type.name)
        method.streams_requests, method.streams_responses = described.client_streaming, described.server_streaming
        return method

    DESCRIBE_CLUSTER = "Catalogue/DescribeCluster", Role.READER
    DESCRIBE_MODEL = "Catalogue/DescribeModel", Role.READER
    LIST_MODELS = "Catalogue/ListModels", Role.READER
    LIST_ROUNDS = "Catalogue/ListRounds", Role.READER
    OPEN_SESSION = "Catalogue/OpenSession", Role.WORKER
    CREATE_MODEL = "Catalogue/CreateModel", Role.WORKER
    LOAD_MODEL = "Catalogue/LoadModel", Role.WORKER
    CLAIM_INITIALIZATION = "Catalogue/ClaimInitialization", Role.WORKER
    OPEN_MODEL = "Catalogue/OpenModel", Role.WORKER
    CLAIM_RANK = "Catalogue/ClaimRank", Role.WORKER
    RENEW_LEASE = "Catalogue/RenewLease", Role.WORKER
    RELEASE_RANK = "Catalogue/ReleaseRank", Role.WORKER
    SET_LEARNING_RATE = "Catalogue/SetLearningRate", Role.WORKER
    PUBLISH = "Catalogue/Publish", Role.WORKER
    ROLL_BACK = "Catalogue/RollBack", Role.WORKER
    READY = "Catalogue/Ready", Role.WORKER
    PIN_MODEL = "Catalogue/PinModel", Role.WORKER
    RELEASE_PIN = "Catalogue/ReleasePin", Role.WORKER
    DELETE_MODEL = "Catalogue/DeleteModel", Role.ADMIN

    GET_ROWS = "Reader/GetRows", Role.READER
    STREAM_ROWS = "Reader/StreamRows", Role.READER
    GET_TENSORS = "Reader/GetTensors", Role.READER
    STREAM_TENSORS = "Reader/StreamTensors", Role.READER

    PULL = "Data/Pull", Role.READER
    LOOKUP = "Data/Lookup", Role.READER
    PREPARE_LOOKUPS = "Data/PrepareLookups", Role.READER
    FIND_ROWS = "Data/FindRows", Role.READER
    PUSH_PULL = "Data/PushPull", Role.WORKER
    INITIALIZE = "Data/Initialize", Role.WORKER
    LOAD_ROWS = "Data/LoadRows", Role.WORKER
    EDIT_ROWS = "Data/EditRows", Role.WORKER
    GATHER = "Data/Gather", Role.WORKER
    PUT_STATE = "Data/PutState", Role.WORKER
    GET_STATE = "Data/GetState", Role.WORKER

    LIST_LOCKS = "Locks/List", Role.READER
    ACQUIRE_LOCK = "Locks/Acquire", Role.WORKER
    RENEW_LOCK = "Locks/Renew", Role.WORKER
    RELEASE_LOCK = "Locks/Release", Role.WORKER
    ARRIVE = "Locks/Arrive", Role.WORKER

    ANNOUNCEMENTS = "Watch/Announcements", Role.READER

    STATUS = "Admin/Status", Role.READER
    MEMBERS = "Admin/Members", Role.READER
    RESHAPE = "Admin/Reshape", Role.ADMIN
    TOKENS = "Admin/Tokens", Role.ADMIN
    BACKUP = "Admin/Backup", Role.ADMIN
    RESTORE = "Admin/Restore", Role.ADMIN
    INIT = "Admin/Init", Role.ADMIN

    EXECUTE = "Internal/Execute", Role.NODE
    ORDER = "Internal/Order", Role.NODE
    RELAY = "Internal/Relay", Role.NODE
    CONSULT = "Internal/Consult", Role.NODE
    JOIN = "Internal/Join", Role.NODE
