"""Links, proxies, certificates, raw clients, and hosts in network namespaces."""
