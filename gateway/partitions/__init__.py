"""Notices that a gateway is cut off from storage nodes, and which of its requests other gateways may repeat."""
