"""`amends.http` against loopback servers, and in whole sagas."""
