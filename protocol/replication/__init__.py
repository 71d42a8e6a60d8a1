"""The chunks of a log, and the messages that carry them between primaries, followers and replicas."""
