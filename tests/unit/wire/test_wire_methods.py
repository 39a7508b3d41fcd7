"""`Method` lists exactly the RPCs of paramserver.proto and reader.proto."""

from paramserver.server.catalogue.state import TokenRole
from paramserver.v1 import paramserver_pb2, reader_pb2
from paramserver.wire.methods import Method, Role


def test_every_rpc_is_listed_with_its_messages():
    services = [one for stubs in (paramserver_pb2, reader_pb2) for one in stubs.DESCRIPTOR.services_by_name.values()]
    described = {
        f"/{service.full_name}/{one.name}": (one.input_type, one.output_type)
        for service in services
        for one in service.methods
    }
    assert {one.path: (one.request.DESCRIPTOR, one.response.DESCRIPTOR) for one in Method} == described


def test_a_tokens_role_compares_with_a_methods_role():
    assert {one.name: one.value for one in TokenRole} == {one.name: one.value for one in Role if one is not Role.NODE}
