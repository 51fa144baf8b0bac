"""Render a node's metrics in the Prometheus exposition format.

Import this module lazily, because `prometheus_client` is slow to load.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import accumulate
from typing import TypeVar

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

from gossipcache.system.metrics import (
    HISTOGRAM_BOUNDS_S,
    METRICS,
    Histogram,
    MetricDefinition,
    Metrics,
    SeriesKey,
)

_BUCKET_LABELS = (*(f"{bound:g}" for bound in HISTOGRAM_BOUNDS_S), "+Inf")

MetricFamily = CounterMetricFamily | GaugeMetricFamily | HistogramMetricFamily
V = TypeVar("V")


def render_metrics(metrics: Metrics, accept: str) -> tuple[bytes, str]:
    """Return the response body and its content type, negotiated from the Accept header."""
    registry = CollectorRegistry()
    registry.register(_NodeCollector(metrics))
    ProcessCollector(registry=registry)
    encode, content_type = choose_encoder(accept)
    return encode(registry), content_type


class _NodeCollector(Collector):
    """An adapter from `Metrics` to `prometheus_client`."""

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics

    def collect(self) -> Iterator[MetricFamily]:
        """Yield the metric families in the order of `METRICS`."""
        for metric in METRICS:
            name_and_help = metric.full_name, metric.help
            if metric.kind == "counter":
                counter = CounterMetricFamily(*name_and_help, labels=metric.labels)
                for labels, count in _list_labeled_values(metric, self._metrics.counters, 0):
                    counter.add_metric(labels, count)
                yield counter
            elif metric.kind == "gauge":
                gauge = GaugeMetricFamily(*name_and_help, labels=metric.labels)
                for labels, value in _list_labeled_values(metric, self._metrics.gauges, 0.0):
                    gauge.add_metric(labels, value)
                yield gauge
            else:
                family = HistogramMetricFamily(*name_and_help, labels=metric.labels)
                for labels, histogram in _list_labeled_values(
                    metric, self._metrics.histograms, Histogram()
                ):
                    buckets = zip(_BUCKET_LABELS, accumulate(histogram.counts), strict=True)
                    family.add_metric(labels, list(buckets), histogram.sum_s)
                yield family


def _list_labeled_values(
    metric: MetricDefinition, values: Mapping[SeriesKey, V], default: V
) -> list[tuple[SeriesKey, V]]:
    """Return the label values and the current value of each series of `metric`.

    An unlabeled metric always has a series, initially `default`, so that Prometheus sees its first
    change.
    """
    if not metric.labels:
        return [((), values.get((metric.name,), default))]
    return [(key[1:], value) for key, value in sorted(values.items()) if key[0] == metric.name]
