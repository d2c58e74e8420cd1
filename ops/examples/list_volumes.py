#!/usr/bin/env python3
"""Prints the name, size and health of every volume. Needs the packages grpcio and grpcio-reflection.

Usage: list_volumes.py SOCKET|CREDENTIAL_FILE
"""

import json
import sys
from pathlib import Path

# Before the imports that may be missing.
if {"--help", "-h"} & set(sys.argv[1:]):
    print(__doc__.strip())
    sys.exit()

import grpc
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

TIMEOUT_S = 10


def connect(path):
    """Returns a channel to a node's socket, or to the first reachable member in a credential file."""
    if path.is_socket():
        return grpc.insecure_channel(f"unix://{path.absolute()}")
    credential = json.loads(path.read_text())
    tls = grpc.ssl_channel_credentials(
        root_certificates=credential["ca_certificate"].encode(),
        private_key=credential["key"].encode(),
        certificate_chain=credential["certificate"].encode(),
    )
    for address in credential["addresses"]:
        channel = grpc.secure_channel(address, tls)
        try:
            grpc.channel_ready_future(channel).result(TIMEOUT_S)
            return channel
        except grpc.FutureTimeoutError:
            channel.close()
    sys.exit(f"failed to connect to any of {', '.join(credential['addresses'])}")


def find_method(channel, service, name):
    """Returns a function that calls a unary method. The message types come from server reflection."""
    pool = DescriptorPool(ProtoReflectionDescriptorDatabase(channel))
    method = pool.FindServiceByName(service).methods_by_name[name]
    request, response = GetMessageClass(method.input_type), GetMessageClass(method.output_type)
    call = channel.unary_unary(f"/{service}/{name}", request.SerializeToString, response.FromString)
    return lambda **fields: call(request(**fields), timeout=TIMEOUT_S)


def main():
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    with connect(Path(sys.argv[1])) as channel:
        list_volumes = find_method(channel, "ashlar.v1.VolumeService", "ListVolumes")
        token = ""
        while True:
            page = list_volumes(page_token=token)
            for volume in page.volumes:
                health = volume.DESCRIPTOR.fields_by_name["health"].enum_type.values_by_number[volume.health]
                print(volume.display_name, volume.size_bytes, health.name)
            token = page.next_page_token
            if not token:
                break


if __name__ == "__main__":
    main()
