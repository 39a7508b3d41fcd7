"""The forms in which a generated job carries state from step to step. Each affects only the target of the loss."""

from __future__ import annotations

import copy
import io
import itertools
import random
import types

import numpy as np
import torch


class Form:
    def __init__(self, net):
        self.net, self.passed = net, {}

    def target(self, batch):
        return 0


class Attributes(Form):
    """A number, a list and a tensor in a passed module."""

    def __init__(self, net):
        super().__init__(net)
        net.temperature, net[0].recent, net[2].hidden = 1.0, [], None

    def target(self, batch):
        net = self.net
        net.temperature *= 0.9
        net[0].recent.append(float(batch.sum()))
        net[2].hidden = batch.mean() + (0 if net[2].hidden is None else net[2].hidden)
        return net.temperature + sum(net[0].recent[-3:]) + net[2].hidden


class Cache(Form):
    """Like a rotary embedding, a layer keeps a length and a non-persistent buffer of that length."""

    def target(self, batch):
        layer = self.net[2]
        if not getattr(layer, "length", 0):
            layer.length = 3
            layer.register_buffer("table", torch.rand(layer.length), persistent=False)
        return layer.table[layer.length - 1]


class LaterGenerators(Form):
    """Like a space of Gymnasium, an object creates its generators when it first needs them."""

    def __init__(self, net):
        self.space = types.SimpleNamespace(generators=None)
        self.passed = {"space": self.space}

    def target(self, batch):
        if self.space.generators is None:
            self.space.generators = [np.random.default_rng(0), np.random.RandomState(0), random.Random(0)]
        return sum(one.random() for one in self.space.generators)


class Closure(Form):
    """Only the step's result can reveal this counter."""

    def __init__(self, net):
        super().__init__(net)
        counter = itertools.count()
        self.target = lambda batch: next(counter) / 10


class ForgottenTarget(Form):
    """A target network that changes only in every fourth step."""

    def __init__(self, net):
        self.net, self.copy, self.passed = net, copy.deepcopy(net).eval(), {"counts": {"steps": 0}}

    def target(self, batch):
        self.passed["counts"]["steps"] += 1
        if not self.passed["counts"]["steps"] % 4:
            self.copy.load_state_dict(self.net.state_dict())
        return self.copy(batch).detach()


class ForgottenTensor(Form):
    def __init__(self, net):
        super().__init__(net)
        self.mean = torch.zeros(())

    def target(self, batch):
        return self.mean.lerp_(batch.mean(), 0.5)


class ModulesGenerator(Form):
    def __init__(self, net):
        super().__init__(net)
        net[2].noise = random.Random(0)

    def target(self, batch):
        return self.net[2].noise.random()


class Reader:
    def __init__(self, size):
        self.size, self.count = size, 0
        self.open()

    def open(self):
        self.rows = io.BufferedReader(io.BytesIO(bytes(range(self.count, 99))))

    def take(self):
        if self.count and not self.count % self.size:
            self.open()
        self.count += 1
        return self.rows.read(1)[0] / 10


class OneFile(Form):
    size = 99

    def __init__(self, net):
        self.passed = {"reader": Reader(self.size)}

    def target(self, batch):
        return self.passed["reader"].take()


class Shards(OneFile):
    size = 3


class LaterModule(Form):
    def __init__(self, net):
        self.net, self.passed = net, {"record": {"best": None}}

    def target(self, batch):
        self.passed["record"]["best"] = copy.deepcopy(self.net)
        return 0


EXACT = {"attributes": Attributes, "cache": Cache, "later generators": LaterGenerators, "one file": OneFile}
FORMS = EXACT | {
    None: Form,
    "closure": Closure,
    "forgotten target": ForgottenTarget,
    "forgotten tensor": ForgottenTensor,
    "module's generator": ModulesGenerator,
    "shards": Shards,
    "later module": LaterModule,
}
