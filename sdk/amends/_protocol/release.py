"""This release of amends, as the SDK and a node tell it to each other."""

from amends.v1.saga_service_pb2 import Release

RELEASE = Release(major=0, minor=14)
"""Code that is not released yet has the number of the next release, because its API may already differ."""
