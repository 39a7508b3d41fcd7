"""Helpers that query a server's HTTP monitoring port."""

from __future__ import annotations

import http.client

from prometheus_client.parser import text_string_to_metric_families

from paramserver.lab.cluster import Cluster


def get(cluster: Cluster, node: int, path: str, method: str = "GET", **headers: str) -> tuple[int, str]:
    connection = http.client.HTTPConnection(cluster.metrics_addresses[node], timeout=20)
    try:
        connection.request(method, path, headers=headers)
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


def samples(cluster: Cluster, node: int) -> dict[tuple[str, tuple[tuple[str, str], ...]], float]:
    """Scrape a node's metrics. Return the values by metric name and labels."""
    status, text = get(cluster, node, "/metrics")
    assert status == 200
    parsed = [sample for family in text_string_to_metric_families(text) for sample in family.samples]
    series = {(sample.name, tuple(sorted(sample.labels.items()))): sample.value for sample in parsed}
    assert len(series) == len(parsed), "a series appears more than once"
    return series
