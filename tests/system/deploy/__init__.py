"""Renders the files in deploy/ and runs their commands as local processes.

The commands run on a real PostgreSQL, with addresses and paths replaced. A test is skipped if it lacks `helm` or
`docker-compose`.

* Dockerfile. The copied files build the wheel, and the entry points start. Weekly, buildah builds both images on a
  base of Debian and its Python. Not run: `docker build`, the official Python image and any container engine.
* Compose. After `docker-compose config`, the migration, both nodes and the shop complete two orders, and the console
  lists them. Weekly, the same commands run in a chroot of each built image, as its user. Not run: third-party images,
  volumes, container networking and the telemetry services.
* Helm. After `helm lint` and `helm template`, the job and one node run a saga with mutual TLS, tokens and encryption,
  and the probes' checks pass. An exhaustive test installs and upgrades it on a real API server, which also admits its
  pods under the `restricted` Pod Security Standard. Not run: any pod, and so the hook's Job, the rolling update, and
  enforcement of the security contexts, the policy and the budget.
"""
