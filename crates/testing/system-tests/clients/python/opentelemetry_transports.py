"""Checks OTLP over HTTP and gRPC with the OpenTelemetry SDK. Arguments: HTTP URL, gRPC URL, optional token."""

import logging
import sys
import time
from urllib.parse import urlparse

import grpc
import requests
from opentelemetry.exporter.otlp.proto.grpc._log_exporter import OTLPLogExporter as GrpcExporter
from opentelemetry.exporter.otlp.proto.http._log_exporter import OTLPLogExporter as HttpExporter
from opentelemetry.proto.collector.logs.v1.logs_service_pb2 import ExportLogsServiceRequest, ExportLogsServiceResponse
from opentelemetry.proto.collector.logs.v1.logs_service_pb2_grpc import LogsServiceStub
from opentelemetry.sdk._logs import LoggerProvider, LoggingHandler
from opentelemetry.sdk._logs.export import BatchLogRecordProcessor
from opentelemetry.sdk.resources import Resource

http_url, grpc_url, *token = sys.argv[1:]
headers = {"authorization": f"Bearer {token[0]}"} if token else {}
metadata = tuple(headers.items())


def stored_lines(service):
    query = {"query": f'{{service_name="{service}"}}', "limit": 5000}
    response = requests.get(f"{http_url}/loki/api/v1/query_range", query, headers=headers)
    response.raise_for_status()
    return sorted(value[1] for stream in response.json()["data"]["result"] for value in stream["values"])


def check_exporter(service, exporter):
    provider = LoggerProvider(resource=Resource.create({"service.name": service}))
    provider.add_log_record_processor(BatchLogRecordProcessor(exporter))
    logger = logging.getLogger(service)
    logger.addHandler(LoggingHandler(logger_provider=provider))
    # The batch exceeds the HTTP/2 flow-control window.
    lines = [f"line {number % 100} 😀" + "x" * 4000 for number in range(300)]
    for line in lines:
        logger.warning(line, extra={"loss": float("nan"), "sizes": [1, 2]})
    provider.shutdown()
    assert stored_lines(service) == sorted(lines), service


def check_error(expected, call, request, metadata):
    try:
        call(request, metadata=metadata, timeout=60)
    except grpc.RpcError as error:
        assert error.code() == expected, error
    else:
        raise AssertionError(f"expected {expected}")


check_exporter("http", HttpExporter(f"{http_url}/otlp/v1/logs", headers=headers))
check_exporter("grpc", GrpcExporter(grpc_url, headers=metadata))
check_exporter("grpc-gzip", GrpcExporter(grpc_url, headers=metadata, compression=grpc.Compression.Gzip))
check_exporter("grpc-on-http-port", GrpcExporter(http_url, headers=metadata))

# Two equal records and one that is too old. The second transport repeats the request.
repeated = {"time_unix_nano": (int(time.time()) - 1) * 10**9, "body": {"string_value": "repeated"}}
resource = {"attributes": [{"key": "service.name", "value": {"string_value": "partial"}}]}
scope = {"log_records": [repeated, {**repeated, "time_unix_nano": 1}, repeated]}
request = ExportLogsServiceRequest(resource_logs=[{"resource": resource, "scope_logs": [scope]}])
channel = grpc.insecure_channel(urlparse(grpc_url).netloc)
export = LogsServiceStub(channel).Export
protobuf_headers = {**headers, "content-type": "application/x-protobuf"}
over_http = requests.post(f"{http_url}/otlp/v1/logs", request.SerializeToString(), headers=protobuf_headers)
for response in ExportLogsServiceResponse.FromString(over_http.content), export(request, metadata=metadata):
    partial = response.partial_success
    assert partial.rejected_log_records == 1 and "too old" in partial.error_message, response
assert stored_lines("partial") == ["repeated"] * 2

assert not export(ExportLogsServiceRequest(), metadata=metadata).HasField("partial_success")
raw_export = channel.unary_unary("/opentelemetry.proto.collector.logs.v1.LogsService/Export")
check_error(grpc.StatusCode.INVALID_ARGUMENT, raw_export, b"\xff", metadata)
traces = channel.unary_unary("/opentelemetry.proto.collector.trace.v1.TraceService/Export")
check_error(grpc.StatusCode.UNIMPLEMENTED, traces, b"", metadata)
if token:
    check_error(grpc.StatusCode.UNAUTHENTICATED, export, request, ())
    check_error(grpc.StatusCode.PERMISSION_DENIED, export, request, (*metadata, ("x-scope-orgid", "other")))
