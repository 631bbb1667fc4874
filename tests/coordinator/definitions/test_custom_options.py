"""The custom options of other libraries do not stop a registration."""

from google.protobuf import descriptor_pb2, struct_pb2
from google.protobuf.descriptor_pool import Default

from amends_coordinator.definitions.protobuf.descriptors import services_of


def test_imported_option_may_hold_a_map():
    """grpc-gateway's OpenAPI options, which etcd uses, have such maps."""
    imports = [descriptor_pb2.DESCRIPTOR.name, struct_pb2.DESCRIPTOR.name]
    gateway = descriptor_pb2.FileDescriptorProto(name="map_option.proto", package="map_option", dependency=imports)
    gateway.extension.add(
        name="swagger",
        number=51042,
        extendee=".google.protobuf.FileOptions",
        label="LABEL_OPTIONAL",
        type="TYPE_MESSAGE",
        type_name=".google.protobuf.Struct",
    )
    option = Default().AddSerializedFile(gateway.SerializeToString()).extensions_by_name["swagger"]

    files = descriptor_pb2.FileDescriptorSet()
    api = files.file.add(name="api.proto", service=[{"name": "Api"}])
    api.options.Extensions[option]["security"] = "key"

    assert services_of(files) == {"Api"}
