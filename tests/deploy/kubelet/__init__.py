"""An imitation of what the real Kubernetes in tests/kubernetes lacks: several hosts, power failures, IPv6 and cert-manager."""
