"""Features are announced in the encoding that released servers expect."""

import pytest

from paramserver.common.errors import Refusal
from paramserver.server import features
from paramserver.server.known_answers import known_answers
from paramserver.wire import previous_release


def test_features_without_arithmetic_are_announced_with_the_released_constant() -> None:
    digests = known_answers()
    announced = features.announcement(digests)
    assert digests.keys().isdisjoint(features.COMMAND_FEATURES)
    assert digests.items() <= announced.items()
    assert {announced[name].hex() for name in previous_release.FEATURES} == {"00000000000000000000000000000001"}


def test_the_nodes_without_a_feature_are_named() -> None:
    features.require(features.OMITTED, lambda _: [], "a push")
    with pytest.raises(Refusal, match="a push needs omitted tensors, which node 2, node 3 may lack"):
        features.require(features.OMITTED, lambda _: [2, 3], "a push")
