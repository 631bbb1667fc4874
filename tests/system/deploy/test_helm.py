"""The Helm chart, as `helm template` renders it."""

import shutil

import grpc
import httpx
import pytest
import yaml
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub
from typer.testing import CliRunner

from amends import Committed
from amends.cli.app import app
from amends.errors import CoordinatorError
from amends_coordinator.settings import Settings
from tests.support.ledger.servers import ask
from tests.support.processes import free_port
from tests.support.security import CARD, INPUT, Site, store
from tests.system.deploy.containers import ALL_SECRETS, DEPLOY, TYPED_VALUES, container, listening, run_tool

pytestmark = pytest.mark.deploy

CHART = (DEPLOY / "helm/amends", "--set=image.repository=amends", "--kube-version=1.30.0")


def render(*options):
    manifests = yaml.safe_load_all(run_tool("helm", "template", "amends", *CHART, *options))
    return {manifest["kind"]: manifest["spec"] for manifest in manifests if manifest}


def container_of(workload):
    return workload["template"]["spec"]["containers"][0]


def environment_of(workload, ledger_url="postgresql:///unused"):
    return {each["name"]: each.get("value", ledger_url) for each in container_of(workload)["env"]}


def test_lint():
    assert "0 chart(s) failed" in run_tool("helm", "lint", "--strict", *CHART)


def test_selectors_match_the_nodes_and_mounts_have_volumes():
    chart = render(ALL_SECRETS)
    pod = chart["Deployment"]["template"]
    assert chart["Service"]["selector"] == pod["metadata"]["labels"]
    assert chart["PodDisruptionBudget"]["selector"]["matchLabels"] == pod["metadata"]["labels"]
    assert chart["NetworkPolicy"]["podSelector"]["matchLabels"] == pod["metadata"]["labels"]
    mounts = container_of(chart["Deployment"])["volumeMounts"]
    assert [each["name"] for each in mounts] == [each["name"] for each in pod["spec"]["volumes"]]


@pytest.mark.parametrize(
    "option",
    [
        ALL_SECRETS,
        "--set=insecure=true,tls.participants=false",
        "--set=stopGraceSeconds=60.5,env.AMENDS_PORT=7070",
        "--set=env.AMENDS_STOP_GRACE_S=120,env.AMENDS_MAX_RUNNING_SAGAS.value=100",
        "--set=insecure=true,tls.secretName=,auth.secretName=",
        '--set-json=env={"AMENDS_PAYLOAD_LIMIT_BYTES": 2097152, "AMENDS_CALL_STREAMS": false}',
    ],
)
def test_rendered_settings_are_valid(option):
    deployment = render(option)["Deployment"]
    values = {name.removeprefix("AMENDS_").lower(): value for name, value in environment_of(deployment).items()}
    settings = Settings.load(host=container_of(deployment)["args"][-1], **values)
    assert settings.stop_grace_s < deployment["template"]["spec"]["terminationGracePeriodSeconds"]


@pytest.mark.parametrize("name", ["tls.secretName", "auth.secretName", "ledger.secretName", "image.repository"])
def test_missing_value_is_named(name):
    with pytest.raises(ValueError, match=f"set .*{name}"):
        render(f"--set={name}=")


def test_every_pod_gets_the_values_with_the_types_that_kubernetes_requires():
    flags = ("--set=podAnnotations.retries=3,env.FLAG=false", "--set-string=tls.participants=false,insecure=true")
    chart = render("--values", TYPED_VALUES, *flags)

    workloads = {kind: spec for kind, spec in chart.items() if "template" in spec}
    assert workloads.keys() == {"Deployment", "Job"}
    for kind, workload in workloads.items():
        metadata = workload["template"]["metadata"]
        pod = workload["template"]["spec"]
        assert metadata["annotations"] == {
            "scrape": "true",
            "port": "9464",
            "build": "20260101",
            "url": "http://a:1/b?c=d&e: f",
            "retries": "3",
            "inject": "false" if kind == "Job" else "true",
        }

        selector = {} if kind == "Job" else chart["Service"]["selector"]
        assert metadata["labels"] == {"cost-center": "1234567", "mesh": "false", **selector}
        assert pod["securityContext"]["runAsUser"] == 1000660000
        assert pod["securityContext"]["runAsNonRoot"] is True
        assert pod["imagePullSecrets"] == [{"name": "registry"}, {"name": "1234567"}]
        assert pod["nodeSelector"] == {"spot": "false", "generation": "5"}
        assert pod["tolerations"] == [
            {"key": "spot", "value": "true", "effect": "NoExecute", "tolerationSeconds": 3000000}
        ]
        assert pod["affinity"]["nodeAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"] == [
            {"weight": 1, "preference": {"matchExpressions": [{"key": "cores", "operator": "Gt", "values": ["8"]}]}}
        ]
        assert [each["name"] for each in pod["volumes"]] == ["tmp", "auth", "tls"]
        assert container_of(workload)["image"] == "amends:20260101"

        env = {each["name"]: each.get("value", each.get("valueFrom")) for each in container_of(workload)["env"]}
        assert env["AMENDS_LEDGER_URL"] == {"secretKeyRef": {"name": "20260101", "key": "url"}}
        assert env["POD"] == {"fieldRef": {"fieldPath": "metadata.name"}}

        names = ("AMENDS_HOST", "AMENDS_STOP_GRACE_S", "AMENDS_MAX_RUNNING_BYTES", "FLAG")
        assert [env[name] for name in names] == ["::", "0", "4294967296", "false"]
        assert env.keys().isdisjoint({"UNSET", "AMENDS_PARTICIPANT_CA_FILE"})
    assert chart["NetworkPolicy"]["ingress"][0]["from"] == [{"podSelector": {"matchLabels": {"client": "true"}}}]


def test_null_values_render_as_empty():
    names = ("env", "podAnnotations", "podLabels", "migration", "nodeSelector", "tolerations", "imagePullSecrets")
    job = render("--set=" + ",".join(f"{name}=null" for name in names))["Job"]["template"]
    assert job["metadata"] == {"labels": {}, "annotations": {}}
    assert job["spec"]["tolerations"] == []


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("--set-json=image.tag=1.10", "put image.tag in quotes"),
        ("--set=env[0].name=A", "env must be a map"),
        (r"--set=podLabels.app\.kubernetes\.io/name=x", "podLabels must not set"),
        ("--set=nodeSelector.kubernetes.io/os=linux", "nodeSelector.kubernetes must be a string"),
        ("--set=podAnnotations={}", "podAnnotations must be a map"),
        ("--set=networkPolicy.from.metrics=[]", "metrics must be a list"),
        ("--set=env.AMENDS_HEALTH_PORT=8081", "set ports.health instead"),
        ("--set=stopGraceSeconds=60s", "without a unit"),
        ("--set=tls.participants=false", "accept plaintext calls to participants with insecure=true"),
        ("--set=tls.requireClientCertificates=ture", "expected true or false"),
    ],
)
def test_value_that_would_render_wrongly_is_refused(option, message):
    with pytest.raises(ValueError, match=message):
        render(option)


def test_empty_peer_list_closes_the_port():
    rules = render("--set-json=networkPolicy.from.metrics=[]")["NetworkPolicy"]["ingress"]
    assert rules == [{"from": [{"podSelector": {}}], "ports": [{"port": 7070}]}]


@pytest.fixture
def site(tmp_path):
    """Credentials, laid out as the chart mounts them."""
    site = Site(tmp_path)
    for folder in ("tls", "auth", "encryption", "files"):
        (tmp_path / folder).mkdir()
    files = {
        "coordinator.pem": "tls/tls.crt",
        "coordinator.key": "tls/tls.key",
        "ca.pem": "tls/ca.crt",
        "auth.toml": "auth",
    }
    for source, mounted in files.items():
        shutil.copy(tmp_path / source, tmp_path / mounted)
    (tmp_path / "encryption/keys").write_text(CliRunner().invoke(app, ["key", "create"]).stdout)
    return site


@pytest.mark.slow
async def test_rendered_commands_serve_with_mutual_tls(site, postgres_database):
    ports = {name: free_port() for name in ("grpc", "health", "metrics")}
    chart = render(ALL_SECRETS, *(f"--set=ports.{name}={port}" for name, port in ports.items()))

    def run(workload):
        arguments = container_of(workload)["args"]
        environment = environment_of(workload, postgres_database)
        return container(
            "coordinator", arguments, environment, localize=lambda text: text.replace("/etc/amends", str(site.folder))
        )

    async with run(chart["Job"]) as job:
        assert await job.wait() == 0

    async with run(chart["Deployment"]) as node:
        site.address = await listening(node)
        for kind in ("startupProbe", "livenessProbe", "readinessProbe"):
            probe = container_of(chart["Deployment"])[kind]["grpc"]
            async with grpc.aio.insecure_channel(f"127.0.0.1:{probe['port']}") as channel:
                health = await HealthStub(channel).Check(HealthCheckRequest(service=probe["service"]))
            assert health.status == HealthCheckResponse.SERVING

        async with site.participant(), site.client("shop") as client, site.client() as anonymous:
            assert isinstance(await client.run(store, INPUT, saga_id="s"), Committed)
            with pytest.raises(CoordinatorError) as refused:
                await anonymous.get("s")

        assert refused.value.status_code is grpc.StatusCode.UNAUTHENTICATED
        async with httpx.AsyncClient(trust_env=False) as http:
            assert "amends_saga_started" in (await http.get(f"http://127.0.0.1:{ports['metrics']}/metrics")).text

        node.terminate()
        assert await node.wait() == 0

    assert CARD.encode() not in ask(postgres_database, "SELECT input FROM saga")[0][0]


@pytest.mark.parametrize(("name", "expected"), [("", None), ("amends", "amends"), ("123", "123")], ids=str)
def test_job_and_nodes_use_the_service_account(name, expected):
    chart = render(f"--set=serviceAccountName={name}")
    assert {chart[kind]["template"]["spec"].get("serviceAccountName") for kind in ("Job", "Deployment")} == {expected}
