"""Runs Apache Kafka as one KRaft process on free loopback ports. `make kafka` installs its jars."""

import shutil
import socket
import struct
import subprocess
import time
import uuid
from contextlib import ExitStack, closing

import trustme
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from cryptography.hazmat.primitives import serialization

from tests.support.processes import CHECKOUT, free_port, spawn
from tests.support.waiting import eventually_blocking

JARS = CHECKOUT / ".tools" / "kafka"
NOT_TESTED = "Kafka is not installed; run `make kafka` (needs Java 25 and Maven 3.10)"
PASSWORD = "correct-horse-battery"
BOUND_S = 90

SETTINGS = """
process.roles=broker,controller
node.id=1
controller.quorum.voters=1@{controller}
controller.listener.names=CONTROLLER
listeners=PLAINTEXT://{plain},SASL_SSL://{secure},CONTROLLER://{controller}
advertised.listeners=PLAINTEXT://{plain},SASL_SSL://{secure}
listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL,CONTROLLER:PLAINTEXT
log.dirs=data
auto.create.topics.enable=false
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
group.initial.rebalance.delay.ms=0
broker.heartbeat.interval.ms=500
broker.session.timeout.ms=4000
log.cleaner.dedupe.buffer.size=2097152
authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
allow.everyone.if.no.acl.found=true
ssl.keystore.type=PEM
ssl.keystore.location=server.pem
sasl.enabled.mechanisms=PLAIN
listener.name.sasl_ssl.plain.sasl.jaas.config=\
org.apache.kafka.common.security.plain.PlainLoginModule required user_shop="{password}";
"""


def is_installed():
    return shutil.which("java") is not None and (JARS / ".ready").exists()


class KafkaBroker(ExitStack):
    """A broker that keeps its data in the empty `folder`. A restart keeps its addresses.

    `address` takes plain connections. `secure_address` needs the client settings in `credentials`.
    """

    def __init__(self, folder):
        super().__init__()
        self._folder = folder
        self.address = f"127.0.0.1:{free_port()}"
        self.secure_address = f"127.0.0.1:{free_port()}"
        self._client_config = {"bootstrap.servers": self.address, "log_level": 0}
        self.credentials = {
            "security.protocol": "SASL_SSL",
            "ssl.ca.pem": self._issue_certificate(),
            "sasl.mechanism": "PLAIN",
            "sasl.username": "shop",
            "sasl.password": PASSWORD,
        }

    def __enter__(self):
        controller = f"127.0.0.1:{free_port()}"
        settings = SETTINGS.format(
            plain=self.address, secure=self.secure_address, controller=controller, password=PASSWORD
        )
        (self._folder / "server.properties").write_text(settings)
        command = _java("kafka.tools.StorageTool", "format", "-t", "amends-test-cluster-0A", "-c", "server.properties")
        formatted = subprocess.run(command, cwd=self._folder, capture_output=True, text=True, check=False)
        assert formatted.returncode == 0, formatted.stdout + formatted.stderr

        try:
            self.start()
        except BaseException:
            self.close()
            raise
        return self

    def start(self):
        """Start the broker, and wait until it answers."""
        log = self._folder / "kafka.log"
        with log.open("ab") as file:
            command = _java("kafka.Kafka", "server.properties")
            self.process = self.enter_context(spawn(command, cwd=self._folder, stdout=file, stderr=file))

        eventually_blocking(lambda: self._listens() or self.process.poll(), what="Kafka listens", bound_s=BOUND_S)
        assert self.process.poll() is None, log.read_text()
        self.admin = AdminClient(self._client_config)
        self.admin.list_topics(timeout=BOUND_S)

    def kill(self):
        """Kill the broker and keep its data."""
        self.process.kill()
        self.process.wait()

    def create_topic(self, name=None, partitions=4, config=None):
        """Create a topic, and return its name once each partition has a leader."""
        name = name or f"topic-{uuid.uuid4()}"
        self.admin.create_topics([NewTopic(name, partitions, config=config or {})])[name].result(BOUND_S)
        eventually_blocking(lambda: len(self._partitions(name)) == partitions, what="the topic has leaders")
        return name

    def send(self, topic, *values, headers=None, key=None, compression="none"):
        """Append messages to the topic's first partition."""
        errors = []
        producer = Producer(self._client_config | {"message.max.bytes": 10_000_000, "compression.type": compression})
        for value in values:
            producer.produce(topic, value, key, partition=0, headers=headers, on_delivery=lambda e, _: errors.append(e))
        producer.flush(BOUND_S)
        assert errors == [None] * len(values)

    def send_with_header_name(self, topic, value, name):
        """Append a short message whose header's name is any bytes. confluent-kafka takes only text, unlike others."""
        now_ms = int(time.time() * 1000)
        record = _sized(b"\0\0\0\x01" + _sized(value) + b"\x02" + _sized(name) + _sized(b"v"))
        checked = struct.pack(">hiqqqhii", 0, 0, now_ms, now_ms, -1, -1, -1, 1) + record
        batch = struct.pack(">qiibI", 0, len(checked) + 9, -1, 2, _crc32c(checked)) + checked

        # This is a Produce request of version 3.
        request = struct.pack(">hhihhhiih", 0, 3, 1, -1, -1, -1, 30_000, 1, len(topic)) + topic.encode()
        request += struct.pack(">iii", 1, 0, len(batch)) + batch
        host, port = self.address.split(":")
        with socket.create_connection((host, int(port)), BOUND_S) as broker:
            broker.sendall(struct.pack(">i", len(request)) + request)
            (error_code,) = struct.unpack_from(">h", broker.recv(4096), 22 + len(topic))
        assert error_code == 0

    def messages(self, topic):
        """Return all messages of a topic, in order within each partition."""
        eventually_blocking(lambda: self._partitions(topic), what="the topic has leaders")
        unread = self._partitions(topic)
        config = {"group.id": "audit", "enable.partition.eof": True, "enable.auto.commit": False}
        found = []
        deadline = time.monotonic() + BOUND_S
        with closing(Consumer(self._client_config | config | {"fetch.wait.max.ms": 10})) as consumer:
            consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in unread])
            while unread:
                assert time.monotonic() < deadline, f"cannot read {topic}"
                message = consumer.poll(1)
                if message is None:
                    continue
                if message.error() is None:
                    found.append(message)
                elif message.error().code() == KafkaError._PARTITION_EOF:
                    unread.discard(message.partition())
        return found

    def committed_offset(self, group, topic):
        """Return the group's offset in the topic's first partition, which is negative if it has none."""
        with closing(Consumer(self._client_config | {"group.id": group})) as consumer:
            return consumer.committed([TopicPartition(topic, 0)], BOUND_S)[0].offset

    def _partitions(self, topic):
        partitions = self.admin.list_topics(topic, BOUND_S).topics[topic].partitions
        return set(partitions) if all(partition.leader >= 0 for partition in partitions.values()) else set()

    def _listens(self):
        host, port = self.address.split(":")
        with socket.socket() as probe:
            return probe.connect_ex((host, int(port))) == 0

    def _issue_certificate(self):
        """Write the broker's key in PKCS #8, as Kafka requires, and return the authority's certificate."""
        authority = trustme.CA()
        issued = authority.issue_cert("127.0.0.1", "localhost")
        key = serialization.load_pem_private_key(issued.private_key_pem.bytes(), None)
        pem = key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        (self._folder / "server.pem").write_bytes(pem + issued.cert_chain_pems[0].bytes())
        return authority.cert_pem.bytes().decode()


def _sized(data):
    """Put the length in front of up to 63 bytes, as a zigzag varint."""
    assert len(data) < 64
    return bytes([len(data) * 2]) + data


def _crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return crc ^ 0xFFFFFFFF


def _java(*arguments):
    """Return a command for a JVM that starts quickly on few cores."""
    return ["java", "-Xmx384m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", f"{JARS}/*", *arguments]
