"""What outlives a process: session events, step names and stored responses. Later releases must read them."""
