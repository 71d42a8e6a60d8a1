"""When and where SQL runs: queues, threads, read connections and the limits that databases share."""
