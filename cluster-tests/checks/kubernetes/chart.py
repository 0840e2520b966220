"""Lints and renders the Helm chart with several sets of values, without a Kubernetes.

    scripts/check chart

Needs Helm and promtool (Debian: prometheus); `.ci/run chart` installs them. The checks run with each Helm on PATH, and the
stage provides Helm 3 and 4. The charts of earlier releases come from the git history.
scripts/check kubernetes tests the chart on a real Kubernetes.
"""

from __future__ import annotations

import json
import operator
import os
import re
import shutil
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path
from typing import Any

from checks.script import RELEASES, ROOT, need_tool, released_source, unavailable

CHART = ROOT / "packaging/helm/broky"
RULES = ROOT / "packaging/prometheus/alerts.yml"
EVERYTHING = ("tls.issuerRef.name=ca,access.secret=users,volume.enabled=true,volume.storageClass=fast,prometheus.enabled=true,"
              "prometheus.labels.release=main,image.pullSecrets={registry},nodeSelector.pool=a,tolerations[0].key=a,"
              "podAnnotations.a=b,priorityClassName=high,env.BROKY_SHARDS=4")
SAVING = "volume.enabled=true,env.BROKY_SAVE_ON_STOP=true"
NO_DIRECTORY = {"name": "BROKY_DATA_DIR", "value": "none"}
SMALL_VOLUME = "a stop of all nodes can lose data"
# Values, and texts that the manifests must contain.
ACCEPTED = {
    "nodes=3": ["replicas: 3", "BROKY_INSECURE", "value: 672MiB", "kind: PodDisruptionBudget", "kind: NetworkPolicy",
                "volumeClaimTemplates:", "value: /data", "whenDeleted: Retain"],
    "volume.enabled=false": ["value: none"],
    "nodes=1": ['[drain, --except, "broky-0",'],
    "nodes=5,tls.secret=mine": ['secretName: "mine"', "scheme: HTTPS", '"broky-0,broky-1,broky-2,broky-3,broky-4"'],
    "resources.limits.memory=8Gi": ["value: 7168MiB"],
    "resources.limits.memory=256Mi": ["value: 176MiB"],
    "env.BROKY_MEMORY=100MiB,env.BROKY_ZONE=a": ['value: "100MiB"', 'value: "a"'],
    "access.secret=users": ["kind: Secret", "secretKeyRef: {name: broky-admin, key: token}", "key: token, optional: true}"],
    "mqtt.enabled=true": ["{name: mqtt, port: 1883, targetPort: clients}"],
    "mqtt.enabled=true,mqtt.port=null": ["{name: mqtt, port: 1883,"],
    "mqtt.enabled=true,mqtt.port=8883": ["{name: mqtt, port: 8883,"],
    "ipv6=true": ['"[::]:7400"', '"[::]:7401"', '"[::]:7402"'],
    "terminationGracePeriodSeconds=90,serviceAnnotations.a=b": ["terminationGracePeriodSeconds: 90", "annotations:\n    a: b"],
    "prometheus.enabled=true,prometheus.labels.release=main,commonLabels.release=other": ["release: main"],
    EVERYTHING: ["kind: Certificate", "kind: PodMonitor", "scheme: https", "whenScaled: Retain", "/access/access.toml"],
    SAVING: ["whenScaled: Retain", "name: BROKY_SAVE_ON_STOP", "terminationGracePeriodSeconds: 30"],
    f"{SAVING},resources.limits.memory=8Gi,volume.size=8Gi": ["terminationGracePeriodSeconds: 153"],
    f"{SAVING},resources.limits.memory=8Gi,env.BROKY_MEMORY=1008m,terminationGracePeriodSeconds=90": ["PeriodSeconds: 90"],
    "env.BROKY_SAVE_ON_STOP=off,resources.limits.memory=8Gi": ["terminationGracePeriodSeconds: 30"],
    "env.BROKY_SAVE_ON_STOP=false": ['value: "false"'],
}
# Values, the nodes' BROKY_SAVE_ON_STOP, their seconds for a stop, and the start of the warning in the notes.
SAVES = (
    ("nodes=3", None, 30, None),
    ("resources.limits.memory=8Gi", None, 153, SMALL_VOLUME),
    ("volume.enabled=false,resources.limits.memory=8Gi", None, 30, None),
    ("volume.enabled=true", None, 30, None),
    ("volume.enabled=true,volume.size=688Mi", None, 30, None),
    ("volume.enabled=true,volume.size=687Mi", None, 30, SMALL_VOLUME),
    ("volume.enabled=true,resources.limits.memory=8Gi", None, 153, SMALL_VOLUME),
    ("volume.enabled=true,resources.limits.memory=8Gi,volume.size=8Gi", None, 153, None),
    (f"{SAVING},env.BROKY_MEMORY=1 GiB", "true", 30, SMALL_VOLUME),
    (f"{SAVING},env.BROKY_MEMORY=2147483648", "true", 50, SMALL_VOLUME),
    ("volume.enabled=true,resources.limits.memory=8Gi,volume.size=7Gi,env.BROKY_SAVE_ON_STOP=false", "false", 30, None),
    ("volume.enabled=true,resources.limits.memory=8Gi,env.BROKY_SAVE_ON_STOP=false", "false", 30, None),
    ("volume.enabled=true,resources.limits.memory=128Mi,env.BROKY_MEMORY=32MiB", None, 30, None),
    ("volume.enabled=true,resources.limits.memory=128Mi,env.BROKY_MEMORY=", None, 30, None),
    (SAVING, "true", 30, None),
)
# The values of the first released chart. Later values do not belong here.
RELEASED_VALUES = (
    "nodes=3",
    EVERYTHING,
    SAVING,
    "volume.enabled=true,volume.size=64Mi,resources.limits.memory=8Gi",
    ("nodes=5,tls.secret=mine,clusterDomain=k8s.example,networkPolicy.enabled=false,resources.limits.memory=2Gi,env.BROKY_ZONE=a,"
     "env.BROKY_MEMORY=1GiB,image.repository=own,image.pullPolicy=Always,affinity.nodeAffinity.a=b"),
)
# Values, and a text that the error must contain.
REFUSED = {
    "nodes=0": "nodes",
    "replicas=5": "replicas",
    "tls.enabled=true": "enabled",
    "tls.issuerRef.kind=Issuer": "name",
    "tls.secret=a,tls.issuerRef.name=b": "only one of",
    "resources.limits.memory=1G": "memory",
    "resources.limits.memory=128Mi": "at least 256Mi",
    "mqtt.port=7400": "mqtt",
    "env.WORKERS=4": "WORKERS",
    "env.BROKY_EXPECT=1": "the chart sets it",
    r"podLabels.app\.kubernetes\.io/component=a": "the chart sets it",
    r"commonLabels.app\.kubernetes\.io/name=a": "the chart sets it",
    "podLabels.a=1": "podLabels",
    "terminationGracePeriodSeconds=0": "terminationGracePeriodSeconds",
    "topologySpreadConstraints[0].maxSkew=1": "topologyKey",
    "volume.enabled=false,env.BROKY_SAVE_ON_STOP=true": "needs volume.enabled",
    "volume.enabled=false,env.BROKY_SAVE_ON_STOP=1": "needs volume.enabled",
    "volume.enabled=false,env.BROKY_SAVE_ON_STOP=Yes": "needs volume.enabled",
}


def helm(*arguments: str, values: str = "", chart: Path = CHART) -> subprocess.CompletedProcess[str]:
    """Runs Helm on the chart. `values` is its stdin."""
    command = ["helm", *arguments, str(chart), "--kube-version", "1.34.0"]
    return subprocess.run(command, input=values, capture_output=True, text=True, check=False)


def render(*arguments: str, values: str = "", chart: Path = CHART) -> str:
    done = helm("template", "broky", *arguments, values=values, chart=chart)
    assert not done.returncode, f"{arguments}: {done.stderr}"
    return done.stdout


def objects(*arguments: str, chart: Path = CHART) -> dict[str, Any]:
    """The rendered objects by KIND/NAME. Python cannot read YAML, so a second chart converts them to JSON."""
    documents = re.split(r"^---\n", render(*arguments, chart=chart), flags=re.MULTILINE)
    values = "items:\n" + "".join("-\n" + textwrap.indent(document, "  ") for document in documents if "kind:" in document)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "Chart.yaml").write_text("apiVersion: v2\nname: json\nversion: 1.0.0\n")
        Path(folder, "templates").mkdir()
        Path(folder, "templates/items.yaml").write_text("items: {{ toJson .Values.items }}")
        items = json.loads(render("--values", "-", values=values, chart=Path(folder)).partition("items: ")[2])
    return {f"{item['kind']}/{item['metadata']['name']}": item for item in items}


def node_pod(rendered: dict[str, Any]) -> Any:
    return rendered["StatefulSet/broky"]["spec"]["template"]["spec"]


def variables_of(pod: Any) -> dict[str, str | None]:
    """The variables of a node, in their order. A reference to a field has the value `None`."""
    variables = pod["containers"][0]["env"]
    names = [variable["name"] for variable in variables]
    assert len(names) == len(set(names)), f"a variable appears twice: {names}"
    return {variable["name"]: variable.get("value") for variable in variables}


def check_values() -> None:
    for values, texts in ACCEPTED.items():
        linted = helm("lint", "--strict", "--set", values)
        assert not linted.returncode, f"{values}: {linted.stdout}"
        manifests = render("--set", values)
        missing = [text for text in texts if text not in manifests]
        assert not missing, f"{values}: the manifests lack {missing}"
    for values, text in REFUSED.items():
        done = helm("template", "broky", "--set", values)
        assert done.returncode and text in done.stderr, f"{values} must be refused with the words {text!r}: {done.stderr}"


def check_manifests() -> None:
    version = re.findall(r'^version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)[0]
    assert f'image: "broky:{version}"' in render(), f"the appVersion of Chart.yaml is not {version}"
    three, five = (render("--set", f"nodes={n},{EVERYTHING}", "--show-only", "templates/statefulset.yaml") for n in (3, 5))
    assert three.partition("  template:")[2] == five.partition("  template:")[2] != "", "scaling would restart the pods"
    assert "BROKY_INSECURE" not in three, "the nodes are insecure in spite of TLS"
    assert "-upgrade" not in render("--is-upgrade"), "an upgrade that removes no node runs a hook"
    file = {"env": {"BROKY_MESSAGE_MAX": 2097152, "BROKY_EVENTS": False}, "networkPolicy": {"admins": []}}
    manifests = render("--values", "-", values=json.dumps(file))
    assert 'value: "2097152"' in manifests and 'value: "false"' in manifests, "a number or a boolean in `env` has changed"
    assert "[{port: 7402}]" not in manifests, "an empty list of admins must not open the admin port"


def check_hosts() -> None:
    """The nodes accept each name of each Service, their own names, and the user's names."""
    rendered = objects("--namespace", "shop", "--set", r"clusterDomain=k8s.example,env.BROKY_ALLOW_HOST=a.example\, b.example\,")
    variables = variables_of(node_pod(rendered))
    names = list(variables)
    assert names.index("BROKY_NAME") < names.index("BROKY_ALLOW_HOST"), "Kubernetes expands only earlier variables"
    services = [item["metadata"]["name"] for item in rendered.values() if item["kind"] == "Service"]
    suffixes = ("", ".shop", ".shop.svc", ".shop.svc.k8s.example")
    expected = {name + suffix for name in (*services, "$(BROKY_NAME).broky-nodes") for suffix in suffixes}
    wrong = set(str(variables["BROKY_ALLOW_HOST"]).split(",")) ^ {*expected, "a.example", "b.example"}
    assert not wrong, f"these allowed hosts are missing or unexpected: {wrong}"


def check_cluster_name() -> None:
    """Each namespace gives another name. `env` replaces the name, or removes it."""
    for namespace, values, expected in (("staging", "nodes=3", "staging/broky"), ("shop", "nodes=3", "shop/broky"),
                                        ("shop", "env.BROKY_CLUSTER=own", "own"), ("shop", "env.BROKY_CLUSTER=", "")):
        name = variables_of(node_pod(objects("--namespace", namespace, "--set", values))).get("BROKY_CLUSTER")
        assert name == expected, f"{values}: the cluster in {namespace} has the name {name!r}"


def check_saving() -> None:
    """The nodes save by default when they have a volume. A small one causes a warning, and no error."""
    with tempfile.TemporaryDirectory() as folder:
        # `helm template` does not print the notes, so a copy of the chart puts them into an object.
        chart = Path(shutil.copytree(CHART, Path(folder, "broky")))
        notes = (chart / "templates/NOTES.txt").read_text()
        (chart / "templates/notes.yaml").write_text('{{- define "notes" }}' + notes + '{{ end -}}\n'
                                                    'kind: Notes\nmetadata: {name: broky}\ntext: {{ include "notes" . | toJson }}')
        for values, *expected in SAVES:
            rendered = objects("--set", values, chart=chart)
            pod = node_pod(rendered)
            warning = re.search(r"^WARNING: ([^,.]*)", rendered["Notes/broky"]["text"], re.MULTILINE)
            found = [variables_of(pod).get("BROKY_SAVE_ON_STOP"), pod["terminationGracePeriodSeconds"], warning and warning[1]]
            assert found == expected, f"{values}: the variable, the seconds and the warning are {found}"


def check_pods() -> None:
    """The values for pods also reach the hooks. Labels stay out of the fields that an upgrade cannot change."""
    spread = {"topologyKey": "rack", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}
    values = "openshift=true,serviceAccountName=own,podLabels.a=pod,commonLabels.a=all,commonLabels.b=all"
    rendered = objects("--set", f"{EVERYTHING},{values}", "--set-json", f"topologySpreadConstraints={json.dumps([spread])}")
    plain = objects("--set", f"{EVERYTHING},podSecurityContext.runAsUser=1000650000,podSecurityContext.runAsGroup=0")
    restricted = {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}
    for name, item in rendered.items():
        assert item["metadata"]["labels"].get("a") == "all", f"{name} lacks commonLabels"
        spec = item.get("spec", {})
        for field in spec.keys() & {"selector", "volumeClaimTemplates"}:
            assert spec[field] == plain[name]["spec"][field], f"labels change the {field} of {name}"
        if pod := spec.get("template"):
            assert pod["metadata"]["labels"].items() >= {("a", "pod"), ("b", "all")}, f"the pods of {name} lack labels"
            assert pod["spec"].get("serviceAccountName") == "own", f"{name} lacks the ServiceAccount"
            assert pod["spec"]["securityContext"] == restricted, f"OpenShift would reject the pods of {name}"
    ids = {"runAsUser": 1000650000, "runAsGroup": 0, "fsGroup": 65532}
    assert node_pod(plain)["securityContext"] == restricted | ids, "podSecurityContext does not replace single fields"
    spread["labelSelector"] = rendered["StatefulSet/broky"]["spec"]["selector"]
    assert node_pod(rendered)["topologySpreadConstraints"] == [spread], "the user's spreading does not replace the default"


def check_release(version: str) -> None:
    """Values for an earlier chart keep their effect, also with `--reuse-values`, which takes that chart's values.yaml."""
    old = released_source(version) / CHART.relative_to(ROOT)
    if not old.exists():
        return
    with tempfile.TemporaryDirectory() as folder:
        for number, values in enumerate(RELEASED_VALUES):
            before, amounts_before = effect(old, values)
            upgrading = chart_beside(before["StatefulSet/broky"], Path(folder, f"upgrading-{number}"))
            reusing = Path(shutil.copytree(upgrading, Path(folder, f"reusing-{number}")))
            shutil.copy(old / "values.yaml", reusing)
            for way, chart in (("--values", upgrading), ("--reuse-values", reusing)):
                after, amounts = effect(chart, values)
                assert all(map(operator.ge, amounts, amounts_before)), f"an upgrade from {version} lowers {amounts_before} to {amounts}"
                changed = [name for name in before | after if before.get(name) != after.get(name)]
                assert not changed, f"an upgrade from {version} with {way} changes {changed}: {values}"


def chart_beside(installed: Any, folder: Path) -> Path:
    """A copy of the chart that finds this StatefulSet. Without a Kubernetes, `lookup` finds nothing."""
    helpers = Path(shutil.copytree(CHART, folder), "templates/_helpers.tpl")
    text, count = re.subn(r'lookup "apps/v1" "StatefulSet" .* -}}', '.Files.Get "installed.json" | fromJson -}}', helpers.read_text())
    assert count == 1, "the chart does not look for the installed StatefulSet"
    helpers.write_text(text)
    (folder / "installed.json").write_text(json.dumps(installed))
    return folder


def effect(chart: Path, values: str) -> tuple[dict[str, Any], list[int]]:
    """The objects without the intended differences between releases: versions, alerts, kept volumes, and added variables.

    Also returns the amounts that a release may raise: the time for a stop, and the memory that the chart chooses.
    """
    rendered = objects("--set", f"image.tag=t,{values}", chart=chart)
    for item in rendered.values():
        del item["metadata"]["labels"]["helm.sh/chart"]
    rendered.get("PrometheusRule/broky", {}).pop("spec", None)
    rendered["StatefulSet/broky"]["spec"].pop("persistentVolumeClaimRetentionPolicy", None)
    pod = node_pod(rendered)
    amounts = [pod.pop("terminationGracePeriodSeconds", 30)]  # the default of Kubernetes
    if "BROKY_MEMORY" not in values:
        amounts.append(int(str(variables_of(pod)["BROKY_MEMORY"]).removesuffix("MiB")))
    container = pod["containers"][0]
    added = {name for name in ("BROKY_ALLOW_HOST", "BROKY_CLUSTER", "BROKY_MEMORY", "BROKY_SAVE_ON_STOP") if name not in values}
    container["env"] = [variable for variable in container["env"] if variable["name"] not in added and variable != NO_DIRECTORY]
    return rendered, amounts


def check_rules() -> None:
    """The PrometheusRule has all alerts, and they ignore the clusters of other releases."""
    manifests = render("--namespace", "shop", "--set", "prometheus.enabled=true", "--show-only", "templates/prometheus.yaml")
    rules = textwrap.dedent(manifests.partition("kind: PrometheusRule")[2].partition("\nspec:\n")[2])
    assert re.findall(r"alert: (\w+)", rules) == re.findall(r"alert: (\w+)", RULES.read_text()), "the chart lacks alerts"
    job = re.findall(r"targetLabel: job\s+replacement: (\S+)", manifests)[0]
    firing = f'ALERTS{{alertname="BrokyClusterDown", alertstate="firing", job="{job}", namespace="shop", severity="page"}}'
    test = {
        "input_series": [{"series": f'up{{job="{name}"}}', "values": "0x2"} for name in (job, "broky/other/broky")],
        "promql_expr_test": [{"expr": "ALERTS{severity='page'}", "eval_time": "1m", "exp_samples": [{"labels": firing, "value": 1}]}],
        "interval": "1m",
    }
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "rules.yml").write_text(rules)
        Path(folder, "test.yml").write_text(json.dumps({"rule_files": ["rules.yml"], "tests": [test]}))
        for command in (["check", "rules", "rules.yml"], ["test", "rules", "test.yml"]):
            done = subprocess.run(["promtool", *command], cwd=folder, capture_output=True, text=True, check=False)
            assert not done.returncode, f"promtool {' '.join(command)}: {done.stdout}{done.stderr}"


def main() -> None:
    need_tool("promtool", "prometheus")
    if not shutil.which("helm"):
        unavailable("the program helm is missing", "run .ci/run chart")
    path = os.get_exec_path()
    for folder in sorted({os.path.realpath(folder) for folder in path if shutil.which("helm", path=folder)}):
        os.environ["PATH"] = os.pathsep.join([folder, *path])
        version = subprocess.check_output(["helm", "version", "--template", "{{.Version}}"], text=True)
        try:
            check_values()
            check_manifests()
            check_hosts()
            check_cluster_name()
            check_saving()
            check_pods()
            check_rules()
            for release in RELEASES:
                check_release(release)
        except AssertionError as error:
            sys.exit(f"chart: Helm {version}: {error}")
        print(f"Helm {version}: the chart accepts {len(ACCEPTED)} sets of values and refuses {len(REFUSED)}; "
              "its rules and the values of earlier releases work")
