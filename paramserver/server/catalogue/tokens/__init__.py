"""The replicated state of access tokens. `records` applies the commands that create and revoke them."""
