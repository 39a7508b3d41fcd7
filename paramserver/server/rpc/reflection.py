"""Serves gRPC's standard reflection, from which tools such as grpcurl learn the services and their messages."""

from __future__ import annotations

from typing import Any

import grpc
import grpc.aio

from paramserver.server.calls.handlers import Context, MethodHandlers, parse
from paramserver.v1 import paramserver_pb2, reader_pb2
from paramserver.v1.standard import health_pb2, reflection_pb2
from paramserver.v1.standard.reflection_pb2 import ServerReflectionRequest, ServerReflectionResponse

SERVICES = ("grpc.reflection.v1.ServerReflection", "grpc.reflection.v1alpha.ServerReflection")
"""Many tools still call v1alpha, whose messages are the same on the wire."""
FILES: tuple[Any, ...] = tuple(one.DESCRIPTOR for one in (paramserver_pb2, reader_pb2, health_pb2, reflection_pb2))
"""None of these files imports another or has extensions."""


def reflection_handlers(calls: MethodHandlers) -> list[grpc.GenericRpcHandler]:
    methods = {"ServerReflectionInfo": calls.stream(_serve)}
    return [grpc.method_handlers_generic_handler(service, methods) for service in SERVICES]


async def _serve(context: Context) -> None:
    while (data := await context.read()) is not grpc.aio.EOF:
        await context.write(respond(parse(ServerReflectionRequest, data)).SerializeToString())


def respond(request: ServerReflectionRequest) -> ServerReflectionResponse:
    response = ServerReflectionResponse(valid_host=request.host, original_request=request)
    named = [file for file in FILES if file.name == request.file_by_filename]
    if request.HasField("list_services"):
        for service in (service for file in FILES for service in file.services_by_name.values()):
            response.list_services_response.service.add(name=service.full_name)
    elif files := named or _defining(request.file_containing_symbol):
        response.file_descriptor_response.file_descriptor_proto.append(files[0].serialized_pb)
    elif _defining(request.all_extension_numbers_of_type):
        response.all_extension_numbers_response.base_type_name = request.all_extension_numbers_of_type
    else:
        response.error_response.error_code = grpc.StatusCode.NOT_FOUND.value[0]
        response.error_response.error_message = "this server has no such file, symbol or extension"
    return response


def _defining(symbol: str) -> list[Any]:
    """Return the file, if any, whose service, message or enum is the symbol or encloses it."""
    return [
        file
        for file in FILES
        for defined in (file.services_by_name, file.message_types_by_name, file.enum_types_by_name)
        if symbol.startswith(f"{file.package}.") and symbol[len(file.package) + 1 :].partition(".")[0] in defined
    ]
