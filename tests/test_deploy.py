"""Tests that the files in `deploy/` match the node's options and metrics."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from gossipcache.cli.node import node_group
from gossipcache.system.metrics import Metrics

ROOT = Path(__file__).resolve().parent.parent
RULES = ROOT / "deploy" / "prometheus" / "gossipcache.rules.yml"
DASHBOARD = ROOT / "deploy" / "grafana" / "gossipcache.json"

needs_promtool = pytest.mark.skipif(shutil.which("promtool") is None, reason="needs promtool")


def promtool(*arguments: str | Path) -> None:
    done = subprocess.run(["promtool", *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("path", [RULES, DASHBOARD], ids=lambda path: path.name)
def test_referenced_metrics_exist(path: Path) -> None:
    suffixes = {"counter": "_total", "gauge": "", "histogram": "_(bucket|count)", "info": "_info"}
    known = "|".join(family.name + suffixes[family.type] for family in Metrics().collect())
    named = re.findall(r"\bgossipcache_\w+", path.read_text())
    assert named
    assert [name for name in named if not re.fullmatch(known, name)] == []


@pytest.mark.parametrize("path", [RULES, DASHBOARD], ids=lambda path: path.name)
def test_referenced_counter_series_exist_from_the_start(path: Path) -> None:
    registry = Metrics().registry
    text = path.read_text().replace("\\", "")
    selectors = re.findall(r'(gossipcache_\w+_total)\{(?!job)(\w+)="(\w+)"', text)
    assert selectors
    for name, label, value in selectors:
        assert registry.get_sample_value(name, {label: value}) == 0, name


def test_every_alert_has_runbook_section() -> None:
    alerts = re.findall(r"- alert: (\w+)", RULES.read_text())
    assert alerts
    links = re.findall(r"runbook: docs/how-to/respond-to-alerts\.md#(\w+)", RULES.read_text())
    assert links == [alert.lower() for alert in alerts]
    text = (ROOT / "docs/how-to/respond-to-alerts.md").read_text()
    assert re.findall(r"^## (Gossipcache\w+)$", text, re.MULTILINE) == alerts


@needs_promtool
def test_dashboard_queries_are_valid_promql(tmp_path: Path) -> None:
    panels = json.loads(DASHBOARD.read_text())["panels"]
    asked = [target["expr"] for panel in panels for target in panel["targets"]]
    rules = [
        {"record": f"panel_{number}", "expr": query.replace("$__rate_interval", "1m")}
        for number, query in enumerate(asked)
    ]
    made = tmp_path / "rules.json"  # JSON is valid YAML.
    made.write_text(json.dumps({"groups": [{"name": "panels", "rules": rules}]}))
    promtool("check", "rules", made)


def series(name: str, instance: str, values: str, labels: str = "") -> dict[str, str]:
    named = f'{name}{{job="gossipcache",instance="{instance}"{labels}}}'
    return {"series": named, "values": values}


@needs_promtool
@pytest.mark.parametrize(
    ("nodes", "survivors", "count"), [(3, 3, 0), (3, 2, 1), (5, 0, 1), (5, 3, 0), (2, 2, 0)]
)
def test_scheduler_alert_fires_when_fewer_than_three_remain(
    tmp_path: Path, nodes: int, survivors: int, count: int
) -> None:
    inputs, roles = [], ',roles="peer,scheduler"'
    for number in range(nodes):
        up, info = ("1x40", "1x40") if number < survivors else ("1x10 0x30", "1x10 stale")
        inputs.append(series("up", str(number), up))
        inputs.append(series("gossipcache_node_info", str(number), info, roles))
    check_alerts(tmp_path, inputs, {"GossipcacheTooFewSchedulers": {"20m": 0, "30m": count}})


@needs_promtool
def test_alerts_fire_at_expected_times(tmp_path: Path) -> None:
    alive = ',state="alive"'
    inputs = [
        series("gossipcache_members", "a", "3x60", alive),
        series("gossipcache_members", "b", "3x20 2x40", alive),  # Loses one member.
        series("gossipcache_command_failures_total", "a", "0x40 1x20", ',cause="no_space"'),
        series("gossipcache_write_conflicts_total", "a", "0x20 1x70"),
        series("gossipcache_records_degraded", "a", "0x10 1x2 0x10 1x10 0x28"),
        series("gossipcache_records_degraded", "b", "0x60"),
        series("up", "a", "1x60"),
        series("up", "b", "1x50 0x10"),
    ]
    firing = {
        "GossipcacheClusterSplit": {"15m": 0, "25m": 0, "35m": 1},
        "GossipcacheNoSpace": {"39m": 0, "45m": 1, "59m": 0},
        "GossipcacheContentUnavailable": {"45m": 0},
        "GossipcacheWriteConflict": {"19m": 0, "22m": 1, "85m": 0},
        "GossipcacheNodeDown": {"50m": 0, "57m": 1},
        "GossipcacheRecordsDegraded": {"13m": 0, "28m": 0, "32m": 1, "40m": 0},
    }
    check_alerts(tmp_path, inputs, firing)


def check_alerts(
    tmp_path: Path, inputs: list[dict[str, str]], firing: dict[str, dict[str, int]]
) -> None:
    """Check how many instances of each alert are firing at the given times."""
    queries = [
        {
            "expr": f'count(ALERTS{{alertname="{alert}",alertstate="firing"}}) or vector(0)',
            "eval_time": at,
            "exp_samples": [{"labels": "{}", "value": count}],
        }
        for alert, times in firing.items()
        for at, count in times.items()
    ]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": queries}
    made = tmp_path / "test.json"
    made.write_text(json.dumps({"rule_files": [str(RULES)], "tests": [test]}))
    promtool("test", "rules", made)


@pytest.mark.parametrize(
    "file",
    [
        "container/Containerfile",
        "helm/gossipcache/templates/daemonset.yaml",
        "systemd/gossipcache.service",
    ],
)
def test_deployment_uses_only_existing_options(file: str) -> None:
    text = (ROOT / "deploy" / file).read_text()
    started = text[text.index("run", text.index("node")) :].partition("\n\n")[0]
    known = {name for option in node_group.commands["run"].params for name in option.opts}
    used = set(re.findall(r"(?<!\S)\"?(--[a-z-]+)", started))
    assert used
    assert used <= known
