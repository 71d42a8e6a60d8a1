"""The JSON messages of Hrana, libSQL's protocol, which gateways and clients that connect by URL share.

Other programs and other releases depend on these names. Add only optional fields, and never rename one.
"""
