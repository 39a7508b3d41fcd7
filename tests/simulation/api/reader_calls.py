"""A simulated cluster with a server that has no replicas, and a caller of its `Reader` service."""

from dataclasses import replace

import numpy as np

from paramserver.lab.simulation.calls import Call
from paramserver.lab.simulation.unattended.scenario import Place
from paramserver.v1.reader_pb2 import GetRowsRequest, GetTensorsRequest, TableKeys
from paramserver.wire.methods import Method
from tests.simulation.api.cluster import MEMORY_BYTES, SimulatedCluster

HOLDERS = (1, 2, 3)
SPARE = 4


class ClusterWithSpare(SimulatedCluster):
    """Servers 1 to 3 have a replica of every group, and server 4 has none. Lost replicas are not replaced."""

    def __init__(self):
        super().__init__(nodes=len(HOLDERS))
        self.fleet, self.nodes = self._fleet, self._world.nodes
        self.fleet.places[self._world.add_machine(Place())] = Place()
        for machine in self.nodes.values():
            machine.config, machine.memory = replace(machine.config, heal_after=0), MEMORY_BYTES

    def cut_off(self, *nodes):
        return self.fleet.cut_off([self.nodes[node] for node in nodes])


def rows_request(model, keys, **fields):
    tables = [TableKeys(table=name, keys=np.asarray(own).tolist()) for name, own in keys.items()]
    return GetRowsRequest(model=model, tables=tables, **fields)


def matrices(response):
    return {one.table: np.array(one.values, np.float32).reshape(-1, one.dim) for one in response.tables}


def arrays(*responses):
    """Join the tensors of the responses to one request."""
    values, shapes = {}, {}
    for one in (one for response in responses for one in response.tensors):
        assert one.offset == len(values.setdefault(one.name, []))
        values[one.name].extend(one.values)
        shapes[one.name] = tuple(one.shape)
    return {name: np.array(own, np.float32).reshape(shapes[name]) for name, own in values.items()}


class Stream:
    """One call at one server. A unary call is a stream with one request. The methods raise `Refusal`."""

    def __init__(self, client, node, method=Method.STREAM_ROWS, timeout_s=None):
        self._client, self._method = client, method

        async def start():
            return Call(client.caller, node, method, timeout_s)

        self._call = self._run(start())

    def _run(self, work):
        return self._client._thread.submit(work).result()

    def send(self, request):
        async def send():
            self._call.send(request.SerializeToString())

        self._run(send())

    def receive(self):
        return self._method.response.FromString(self._run(self._call.client.reply()))

    def ask(self, request):
        self.send(request)
        return self.receive()


def get_rows(client, node, model, keys, *, timeout_s=None, **fields):
    return Stream(client, node, Method.GET_ROWS, timeout_s).ask(rows_request(model, keys, **fields))


def get_tensors(client, node, model, **fields):
    return Stream(client, node, Method.GET_TENSORS).ask(GetTensorsRequest(model=model, **fields))
