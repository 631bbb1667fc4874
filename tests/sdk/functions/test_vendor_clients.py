"""`rejects=` tells a decline from a lost reply, for the HTTP clients of vendors on real sockets.

Each client gets a loopback address and made-up credentials, and its own retries are off.
"""

from functools import cache

import grpc
import httpx
import pytest
import requests
import stripe

from tests.sdk.functions.lossy_server import close, serving, status
from tests.sdk.functions.lost_requests import HTTP_LOSSES, PATIENT_S, error_after, vendor_module
from tests.support.ports import CLOSED_ADDRESS
from tests.support.rejections import error_of, outcome_of

pytestmark = pytest.mark.slow

CUT_JSON = b'Content-Type: application/json\r\n\r\n{"id'


def with_azure(url, timeout_s=PATIENT_S):
    policies = [vendor_module("azure.core.pipeline.policies").ContentDecodePolicy()]
    request = vendor_module("azure.core.rest").HttpRequest("POST", url)
    with vendor_module("azure.core").PipelineClient(url, policies=policies) as client:
        client.send_request(request, read_timeout=timeout_s).raise_for_status()


def with_google(url, timeout_s=PATIENT_S):
    operations = vendor_module("google.api_core.operations_v1")
    credentials = vendor_module("google.auth.credentials").AnonymousCredentials()
    transport = operations.OperationsRestTransport(host=url, credentials=credentials)
    operations.AbstractOperationsClient(transport=transport).get_operation(
        "v1/operations/1", retry=None, timeout=timeout_s
    )


def with_kubernetes(url, timeout_s=PATIENT_S):
    kubernetes = vendor_module("kubernetes.client")
    with kubernetes.ApiClient(kubernetes.Configuration(host=url, retries=False)) as client:
        review = kubernetes.V1TokenReview(spec=kubernetes.V1TokenReviewSpec(token="made-up"))
        kubernetes.AuthenticationV1Api(client).create_token_review(review, _request_timeout=float(timeout_s))


def with_twilio(url, timeout_s=PATIENT_S):
    transport = vendor_module("twilio.http.http_client").TwilioHttpClient(timeout=timeout_s)
    client = vendor_module("twilio.rest").Client("AC0", "made-up", http_client=transport)
    client.api.base_url = url
    with transport.session:
        client.messages.create(to="+15005550006", from_="+15005550006", body="paid")


def with_stripe(url, timeout_s=PATIENT_S):
    transport = stripe.RequestsClient(timeout=timeout_s)
    client = stripe.StripeClient("sk_test_0", base_addresses={"api": url}, max_network_retries=0, http_client=transport)
    try:
        client.v1.refunds.create({"payment_intent": "pi_0"})
    finally:
        transport.close()


@cache
def botocore_session():
    return vendor_module("botocore.session").Session()


def with_botocore(url, timeout_s=PATIENT_S):
    config = vendor_module("botocore.config").Config(read_timeout=timeout_s, retries={"total_max_attempts": 1})
    credentials = {"aws_access_key_id": "made-up", "aws_secret_access_key": "made-up"}
    client = botocore_session().create_client("sqs", "eu-west-1", endpoint_url=url, config=config, **credentials)
    try:
        client.send_message(QueueUrl=url, MessageBody="paid")
    finally:
        client.close()


BASE_ERRORS = {
    with_azure: ("azure.core.exceptions", "AzureError"),
    with_google: ("google.api_core.exceptions", "GoogleAPIError"),
    with_kubernetes: ("kubernetes.client.exceptions", "ApiException"),
    with_twilio: ("twilio.base.exceptions", "TwilioException"),
    with_stripe: ("stripe", "StripeError"),
    with_botocore: ("botocore.exceptions", "ClientError"),
}
each_client = pytest.mark.parametrize("post", list(BASE_ERRORS))


@pytest.fixture(autouse=True)
def _without_proxy(monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")


def base_error(post):
    module, name = BASE_ERRORS[post]
    return getattr(vendor_module(module), name)


@each_client
@pytest.mark.parametrize("loss", HTTP_LOSSES)
def test_lost_reply_is_unknown(post, loss):
    error = error_after(post, *HTTP_LOSSES[loss])

    assert outcome_of(error) == "unknown"
    assert outcome_of(error, base_error(post)) == "unknown"


@each_client
@pytest.mark.parametrize("reply", [status(402), b"HTTP/1.1 402 Error\r\n" + CUT_JSON], ids=["empty", "cut JSON"])
def test_decline_is_a_rejection(post, reply):
    assert outcome_of(error_after(post, reply)) == "rejected"


@each_client
def test_refused_connection_is_a_rejection(post):
    assert outcome_of(error_of(post, f"http://{CLOSED_ADDRESS}")) == "rejected"


@pytest.mark.parametrize("post", [with_azure, with_stripe])
def test_success_whose_json_is_cut_is_unknown(post):
    assert outcome_of(error_after(post, b"HTTP/1.1 200 OK\r\n" + CUT_JSON)) == "unknown"


@pytest.mark.parametrize("post", [with_google, with_kubernetes, with_twilio])
def test_cut_json_without_a_status_is_no_rejection(post):
    error = error_after(post, b"HTTP/1.1 201 Created\r\n" + CUT_JSON)

    assert outcome_of(error) == "unclear"


@pytest.mark.provokes("unclear-rejection")
@pytest.mark.parametrize("post", [with_azure, with_google, with_kubernetes, with_twilio])
def test_other_server_error_is_unclear(post):
    assert outcome_of(error_after(post, status(500))) == "unclear"


def test_azure_timeout_before_a_connection_is_unclear():
    timeout = requests.ConnectTimeout()
    timeout.__context__ = TimeoutError("timed out")
    error = vendor_module("azure.core.exceptions").ServiceRequestError(timeout, error=timeout)

    assert outcome_of(error) == "unclear"


def test_azure_handshake_that_fails_is_unclear():
    with serving(status(400), close, read=lambda reader, _: reader.read(1)) as plain_server:
        error = error_of(with_azure, f"https://{plain_server.address}")

    assert outcome_of(error) == "unclear"


def test_refused_grpc_connection_of_google_is_a_rejection():
    def call(address):
        with grpc.insecure_channel(address) as channel:
            vendor_module("google.api_core.operations_v1").OperationsClient(channel).cancel_operation("1", retry=None)

    error = error_of(call, CLOSED_ADDRESS)

    assert error.code == 503
    assert outcome_of(error) == "rejected"


@pytest.mark.parametrize(
    ("name", "fields", "outcome"),
    [
        ("ChecksumError", {"checksum_type": "crc32", "expected_checksum": 1, "actual_checksum": 2}, "unknown"),
        ("IncompleteReadError", {"actual_bytes": 1, "expected_bytes": 2}, "unknown"),
        # Only downloads have this checksum.
        ("FlexibleChecksumError", {"error_msg": "Expected checksum a did not match calculated checksum"}, "rejected"),
    ],
)
def test_damaged_response_of_botocore_is_unknown_if_it_can_follow_a_write(name, fields, outcome):
    error = getattr(vendor_module("botocore.exceptions"), name)(**fields)

    assert outcome_of(error) == outcome


@pytest.mark.parametrize("follows", [False, True], ids=["not followed", "too many"])
def test_redirect_to_the_result_is_unclear(follows):
    """A server also redirects to its login page in this way."""

    def post(url, timeout_s):
        with httpx.Client(follow_redirects=follows, max_redirects=0) as client:
            client.post(url, timeout=timeout_s).raise_for_status()

    error = error_after(post, b"HTTP/1.1 303 See Other\r\nLocation: /charges/1\r\nContent-Length: 0\r\n\r\n")

    assert outcome_of(error) == "unclear"
