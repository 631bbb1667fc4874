"""Installs and upgrades the Helm chart on a real Kubernetes API server. No pod runs.

Helm waits for the migration Job, which cannot end without a kubelet. The tests therefore write the Job's final status
themselves. This checks the hook's order and deletion, but not the migration.
"""

import shutil
import subprocess
import uuid
from contextlib import contextmanager
from datetime import UTC, datetime

import pytest

from tests.support.kubernetes import api_server
from tests.support.processes import spawn
from tests.support.release import PREVIOUS_RELEASE, release_tree
from tests.support.waiting import eventually_blocking
from tests.system.deploy.containers import ALL_SECRETS, DEPLOY, TYPED_VALUES, find_tool

pytestmark = [pytest.mark.deploy, pytest.mark.exhaustive, pytest.mark.timeout(300)]

CHART = DEPLOY / "helm/amends"
RESOURCES = {
    "Deployment": "/apis/apps/v1/namespaces/{}/deployments/amends",
    "Service": "/api/v1/namespaces/{}/services/amends",
    "PodDisruptionBudget": "/apis/policy/v1/namespaces/{}/poddisruptionbudgets/amends",
    "NetworkPolicy": "/apis/networking.k8s.io/v1/namespaces/{}/networkpolicies/amends",
    "Job": "/apis/batch/v1/namespaces/{}/jobs/amends-migrate",
}


class HelmError(Exception):
    """Helm failed. The message is its output."""


class Release:
    """A Helm release in a new namespace that enforces the `restricted` Pod Security Standard."""

    def __init__(self, server, folder):
        self.server = server
        self.folder = folder
        self.namespace = f"test-{uuid.uuid4().hex}"
        metadata = {"name": self.namespace, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}
        server.request("POST", "/api/v1/namespaces", json={"metadata": metadata})
        # In a cluster, a controller creates this account.
        accounts = f"/api/v1/namespaces/{self.namespace}/serviceaccounts"
        server.request("POST", accounts, json={"metadata": {"name": "default"}})

    def get(self, kind):
        """Return the stored object, or None."""
        response = self.server.http.get(RESOURCES[kind].format(self.namespace))
        return None if response.status_code == 404 else response.raise_for_status().json()

    def stored(self):
        return {kind: found for kind in RESOURCES if (found := self.get(kind))}

    def uids(self):
        return {kind: found["metadata"]["uid"] for kind, found in self.stored().items()}

    @contextmanager
    def helm(self, *arguments):
        """Run Helm during the block, then wait for it and raise HelmError if it failed."""
        command = [
            find_tool("helm"),
            *arguments,
            f"--kubeconfig={self.server.kubeconfig}",
            f"--namespace={self.namespace}",
        ]
        # Helm inherits no variables, because HELM_KUBEAPISERVER would override the kubeconfig.
        environment = {"HOME": str(self.folder)}
        with spawn(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
            yield process
            output, _ = process.communicate(timeout=60)
        if process.returncode:
            raise HelmError(output)

    def deploy(self, command, chart, *options, job_succeeds=True):
        """Run `helm install` or `helm upgrade`, end the migration Job, and return that Job."""
        before = self.stored()
        before.pop("Job", None)
        with self.helm(command, "amends", chart, "--set=image.repository=amends", *options) as process:

            def job_is_pending():
                if process.poll() is not None:
                    raise HelmError(process.stdout.read())
                job = self.get("Job")
                return job is not None and not job["status"]

            eventually_blocking(job_is_pending, what="Helm creates the migration Job", bound_s=60)
            during = self.stored()
            job = during.pop("Job")
            assert during == before, "Helm changed the release before the migration ended"
            self._end_job(job, succeeds=job_succeeds)
        return job

    def _end_job(self, job, *, succeeds):
        """Write the status that the Job controller would write."""
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        if succeeds:
            conditions = ("SuccessCriteriaMet", "Complete")
            status = {"startTime": now, "completionTime": now, "succeeded": 1}
        else:
            conditions = ("FailureTarget", "Failed")
            status = {"startTime": now, "failed": 1}
        status["conditions"] = [{"type": each, "status": "True"} for each in conditions]
        self.server.request("PUT", RESOURCES["Job"].format(self.namespace) + "/status", json=job | {"status": status})

    def admit_pod(self, workload):
        """Submit a workload's pod as a dry run. The server enforces pod security on pods, not on their templates."""
        template = workload["spec"]["template"]
        pod = {"metadata": template["metadata"] | {"name": "dry-run"}, "spec": template["spec"]}
        self.server.request("POST", f"/api/v1/namespaces/{self.namespace}/pods?dryRun=All", json=pod)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    find_tool("helm")  # Skip before the server starts.
    with api_server(tmp_path_factory.mktemp("kubernetes")) as server:
        yield server


@pytest.fixture
def release(server, tmp_path):
    return Release(server, tmp_path)


def pod_of(workload):
    return workload["spec"]["template"]["spec"]


def image_of(workload):
    return pod_of(workload)["containers"][0]["image"]


def test_install_stores_every_resource_and_uninstall_removes_them(release):
    job = release.deploy("install", CHART)
    stored = release.stored()
    assert stored.keys() == RESOURCES.keys() - {"Job"}
    deployment = stored["Deployment"]
    assert deployment["spec"]["replicas"] == 3
    assert pod_of(deployment)["containers"][0]["readinessProbe"]["grpc"] == {"port": 7071, "service": "readiness"}
    assert [port["port"] for port in stored["Service"]["spec"]["ports"]] == [7070, 9464]
    assert stored["PodDisruptionBudget"]["spec"]["maxUnavailable"] == 1
    assert stored["NetworkPolicy"]["spec"]["policyTypes"] == ["Ingress"]
    assert pod_of(job)["containers"][0]["args"] == ["migrate"]
    release.admit_pod(job)
    release.admit_pod(deployment)

    with release.helm("uninstall", "amends"):
        pass
    assert release.stored() == {}


def test_upgrade_stores_changed_values_in_the_same_objects(release):
    release.deploy("install", CHART)
    uids = release.uids()
    changes = "--set=replicaCount=5,ports.grpc=8080"
    job = release.deploy("upgrade", CHART, "--values", TYPED_VALUES, ALL_SECRETS, changes)
    assert release.uids() == uids
    stored = release.stored()
    assert stored["Deployment"]["spec"]["replicas"] == 5
    assert [port["port"] for port in stored["Service"]["spec"]["ports"]] == [8080, 9464]
    assert stored["NetworkPolicy"]["spec"]["ingress"][0] == {
        "from": [{"podSelector": {"matchLabels": {"client": "true"}}}],
        "ports": [{"port": 8080, "protocol": "TCP"}],
    }
    for workload in (job, stored["Deployment"]):
        assert image_of(workload) == "amends:20260101"
        assert pod_of(workload)["nodeSelector"] == {"spot": "false", "generation": "5"}
        assert {each["name"] for each in pod_of(workload)["volumes"]} == {"tmp", "auth", "tls", "encryption", "files"}
        release.admit_pod(workload)

    release.deploy("upgrade", CHART, "--set=networkPolicy.enabled=false")
    assert release.get("NetworkPolicy") is None
    assert "nodeSelector" not in pod_of(release.get("Deployment"))


def test_failed_migration_job_stops_the_upgrade_until_a_retry(release):
    release.deploy("install", CHART)
    deployment = release.get("Deployment")
    with pytest.raises(HelmError, match="pre-upgrade hooks failed"):
        release.deploy("upgrade", CHART, "--set=image.tag=next", job_succeeds=False)
    assert release.get("Deployment") == deployment
    assert release.get("Job")["status"]["failed"] == 1

    release.deploy("upgrade", CHART, "--set=image.tag=next")
    assert image_of(release.get("Deployment")) == "amends:next"
    assert release.get("Job") is None


def test_upgrade_from_the_last_release_keeps_its_objects(release):
    release.deploy("install", release_tree(PREVIOUS_RELEASE) / "deploy/helm/amends")
    uids = release.uids()
    release.deploy("upgrade", CHART, "--set=image.tag=next")
    assert release.uids().items() >= uids.items()
    assert image_of(release.get("Deployment")) == "amends:next"


def test_upgrade_that_changes_an_immutable_field_is_refused(release, tmp_path):
    """The upgrade from the last release would fail in this way if the chart's selector changed."""
    changed = shutil.copytree(CHART, tmp_path / "chart")
    helpers = changed / "templates/_helpers.tpl"
    helpers.write_text(helpers.read_text().replace("app.kubernetes.io/name: amends", "app.kubernetes.io/name: other"))
    release.deploy("install", CHART)
    with pytest.raises(HelmError, match=r"spec\.selector.*field is immutable"):
        release.deploy("upgrade", changed)
