"""What a saga function can ask of its `saga` argument."""
