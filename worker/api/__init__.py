"""The objects that training code uses: `Client`, `Model`, locks, and their asyncio versions."""
