"""What the SDK and the coordinator must agree on: headers, names, hashes, stream frames and the rules of payloads."""
