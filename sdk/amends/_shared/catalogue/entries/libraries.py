"""Vendors' libraries."""

from amends._shared.catalogue.kinds import Level, WarningKind

UNCLEAR_REJECTION = WarningKind(
    "unclear-rejection",
    Level.NOTICE,
    "amends.participant",
    "step {step} was rejected through rejects= after {cause}, which does not prove that the request did nothing. The"
    " step is not compensated. Catch only the library's decline, and let its other exceptions propagate",
    "The library reports a refusal and a [lost reply](calls.md#exceptions-in-rejects) in the same way.",
)
UNKNOWN_LIBRARY = WarningKind(
    "unknown-library",
    Level.NOTICE,
    "amends.participant",
    "step {step} was rejected through rejects= after {cause}, whose library amends does not know. If that class can"
    " mean a lost reply, the work stays without a compensation. Catch only the library's decline, and name that exact"
    " class in rejects=",
    "The SDK recognizes the lost replies of [some libraries](../guides/vendor-libraries.md#catch-only-the-decline)"
    " only.",
)
