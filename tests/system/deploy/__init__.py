"""Renders the files in deploy/ and runs their commands as local processes.

The commands run on a real PostgreSQL, with addresses and paths replaced. A test is skipped if it lacks `helm` or
`docker-compose`.

* Dockerfile. The copied files build the wheel, and the entry points start. Not run: `docker build` and the non-root
  user.
* Compose. After `docker-compose config`, the migration, both nodes and the shop complete two orders. Not run:
  third-party images, container networking and the telemetry services.
* Helm. After `helm lint` and `helm template`, the job and one node run a saga with mutual TLS, tokens and encryption,
  and the probes' checks pass. Weekly, Helm installs and upgrades the chart on a real API server, which also admits its
  pods under the `restricted` Pod Security Standard. Not run: any pod, and so the hook's Job, the rolling update, and
  enforcement of the security contexts, the policy and the budget.
"""
