"""An application that knows nothing of tenants, except in its settings and tests."""
