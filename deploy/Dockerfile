# Build from the repository root: docker build -f deploy/Dockerfile -t amends:0.14.0 .
FROM python:3.15-slim AS build
WORKDIR /src
COPY requirements/image.txt requirements/image.txt
RUN python -m venv /opt/amends && /opt/amends/bin/pip install --no-cache-dir --require-hashes -r requirements/image.txt
COPY pyproject.toml README.md LICENSE ./
COPY tools/hatch_readme.py tools/hatch_readme.py
COPY proto proto
COPY sdk sdk
COPY coordinator coordinator
RUN /opt/amends/bin/pip install --no-cache-dir --no-deps --no-build-isolation .

FROM python:3.15-slim AS runtime
RUN useradd --uid 10001 --home-dir /data amends && install -d -o amends /data
COPY --from=build /opt/amends /opt/amends
ENV PATH=/opt/amends/bin:$PATH
# Kubernetes can verify runAsNonRoot only for a numeric user.
USER 10001
WORKDIR /data

# The example services of compose.yaml.
FROM runtime AS shop
COPY participants /opt/participants
ENV PYTHONPATH=/opt/participants
ENTRYPOINT ["python", "-m"]

FROM runtime AS coordinator
ENV AMENDS_LOG_FORMAT=json
# A blank URL stops the start. The default, a SQLite file, would be lost with the container.
ENV AMENDS_LEDGER_URL=""
EXPOSE 7070
ENTRYPOINT ["amends"]
CMD ["serve", "--host", "0.0.0.0"]
