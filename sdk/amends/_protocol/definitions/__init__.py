"""The rules for saga definitions that the SDK and the coordinator must apply alike."""
