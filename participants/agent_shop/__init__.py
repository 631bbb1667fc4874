"""Client-driven examples over function steps: a cart checkout and an agent order pipeline."""
