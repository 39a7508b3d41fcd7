"""`connect` and the `Client` that it returns.

`client.py` defines both. `admin.py` and `locks.py` implement more of the client's methods.
"""
