"""Install the stand-in at start-up. `standin.environment()` puts this folder on PYTHONPATH."""

import standin

standin.install()
