"""Notices that a gateway is cut off from storage nodes, and sends its clients to other gateways."""
