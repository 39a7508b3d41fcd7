"""The Prometheus metrics of a serving process. Their names follow the conventions of the servers' metrics."""

from __future__ import annotations

import math

from paramserver.serving.replica import LoadedVersion

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
BOUNDS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0)
LABELS = ("model",)


class Figures:
    def __init__(self, name: str) -> None:
        from prometheus_client import (
            CollectorRegistry,
            Counter,
            Gauge,
            Histogram,
            ProcessCollector,
            disable_created_metrics,
        )

        disable_created_metrics()
        self._registry = CollectorRegistry()
        ProcessCollector(registry=self._registry)
        start = "paramserver_serving_"
        self._requests = Counter(
            f"{start}requests", "Responses of /predict.", (*LABELS, "status"), registry=self._registry
        )
        self._duration = Histogram(
            f"{start}request_duration_seconds",
            "Time from receiving a complete request until its response is ready.",
            LABELS,
            buckets=BOUNDS_S,
            registry=self._registry,
        ).labels(name)
        self._version = Gauge(f"{start}version", "The version being served.", LABELS, registry=self._registry)
        self._epoch = Gauge(f"{start}epoch", "The epoch being served.", LABELS, registry=self._registry)
        self._lag = Gauge(
            f"{start}lag_versions",
            "Versions between the served one and the newest; NaN while the servers do not respond.",
            LABELS,
            registry=self._registry,
        )
        self._staleness = Gauge(
            f"{start}staleness_seconds",
            "Time since the served version and its rows were last known to be the newest.",
            LABELS,
            registry=self._registry,
        )
        self._name = name

    def answered(self, status: int, seconds: float) -> None:
        self._requests.labels(self._name, str(status)).inc()
        self._duration.observe(seconds)

    def text(self, replica: LoadedVersion | None, lag: float, staleness_s: float) -> bytes:
        from prometheus_client import generate_latest

        self._version.labels(self._name).set(math.nan if replica is None else replica.version)
        self._epoch.labels(self._name).set(math.nan if replica is None else replica.epoch)
        self._lag.labels(self._name).set(lag)
        self._staleness.labels(self._name).set(staleness_s)
        return bytes(generate_latest(self._registry))
