openapi: 3.1.0
info:
  title: Skald HTTP API
  version: 0.4.0
  license: {name: Apache License 2.0, identifier: Apache-2.0}
  description: |
    Skald is a log store that implements the HTTP API of Loki 3.5. It adds ingestion formats, exports and administration endpoints.
    A process serves only the endpoints of the roles that it runs and returns 404 for the others. Every `GET` also accepts `HEAD`.

    **Authentication** is off unless `auth.file` is set. The `x-access` field of each operation names the access that it then requires:

    - `open`: no credentials.
    - `metrics`: the `metrics` permission, or no credentials if `auth.metrics_open` is `true`. `lbac.enabled` without authentication
      gives 403.
    - `authenticated`: any account.
    - `read`, `write`, `delete`: that permission in the request's tenant.
    - `rules`: the `rules` and `read` permissions in the request's tenant.
    - `admin`: the `admin` permission in the request's tenant, or the `operate` permission.
    - `operate`: the `operate` permission.

    Without authentication, the changes that need `delete`, `admin` or `operate` give 403 unless `auth.admin_open` allows them, which by
    default it does on loopback. Flushes and `/ingester/prepare_shutdown` are exempt.

    **Forms.** Operations with a form body read their query parameters from the form first and the URL second. A mandatory parameter
    of such an operation is therefore marked as required in its description only. An empty value counts as absent.

    **Lost entries.** Every operation that reads entries adds the header `X-Skald-Warning` for each period in its time range whose
    entries may be lost.

    **Browsers.** Cross-origin WebSocket and state-changing requests get 403 unless `server.http_allowed_origins` lists the origin.
servers:
  - {url: "http://127.0.0.1:3100", description: "The default address. Append `server.http_path_prefix` if it is set."}
security: [{}, {bearerAuth: []}, {basicAuth: []}]
tags:
  - {name: Ingestion, description: Push log entries. Served by distributors.}
  - {name: Query, description: "Run LogQL queries, export entries and tail streams. Served by query frontends."}
  - {name: Metadata, description: "Discover labels, streams, fields, patterns and volumes. Served by query frontends."}
  - {name: Analysis, description: "Find patterns and differences in the entries of a query. Served by query frontends. Not in Loki."}
  - {name: Active queries, description: List and cancel the queries that run on one query frontend.}
  - {name: Deletion, description: Manage delete requests. All return 403 if the tenant's `deletion_mode` is `disabled`.}
  - {name: Rules, description: Manage alerting and recording rules. Served by rulers unless `ruler.enable_api` is false.}
  - {name: Status, description: "Probes, metrics, configuration and limits. Served by every process."}
  - {name: Cluster, description: "Membership, flushes, ingester shutdown and compaction status."}
  - {name: Web UI, description: The built-in web UI. Served by query frontends unless `server.ui_enabled` is false.}

paths:
  # Ingestion
  /loki/api/v1/push:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Import"}]
    post:
      operationId: push
      summary: Push entries
      tags: [Ingestion]
      x-access: write
      description: >-
        If some entries are rejected, the others are still stored, and the error lists up to ten rejections. Retries are deduplicated. While
        ingestion is blocked for the tenant, the status is `block_ingestion_status_code` (260 by default).
      requestBody:
        required: true
        description: JSON, or a Snappy-compressed `logproto.PushRequest`. `Content-Encoding` may be `gzip` or `deflate`.
        content: {application/json: {schema: {$ref: "#/components/schemas/PushRequest"}}, application/x-protobuf: {}}
      responses: {"204": {$ref: "#/components/responses/Done"}, "400": {$ref: "#/components/responses/PushRejected"},
        "429": {$ref: "#/components/responses/PushRejected"}, default: {$ref: "#/components/responses/Error"}}
  /otlp/v1/logs:
    parameters: [{$ref: "#/components/parameters/Tenant"}]
    post:
      operationId: pushOtlp
      summary: Push OpenTelemetry logs
      tags: [Ingestion]
      x-access: write
      description: The tenant's `otlp_config` selects the attributes that become labels. The others become structured metadata.
      requestBody: &otlpRequest
        required: true
        description: An OTLP `ExportLogsServiceRequest`. `Content-Encoding` may be `gzip`, `deflate`, `zstd` or `lz4`.
        content: {application/x-protobuf: {}, application/json: {schema: {type: object}}}
      responses: &otlpResponses
        "200": {description: "An `ExportLogsServiceResponse` in the encoding of the request. `partial_success` counts rejected records.",
          content: {application/x-protobuf: {}, application/json: {schema: {type: object}}}}
        "204": {description: "Replaces 200 if the tenant has `loki_strict`."}
        default: {description: "A `google.rpc.Status` in the encoding of the request. Internal errors are reported as 503.",
          content: {application/x-protobuf: {}, application/json: {schema: {type: object}}}}
  /v1/logs:
    parameters: [{$ref: "#/components/parameters/Tenant"}]
    post: {summary: Alias of POST /otlp/v1/logs, tags: [Ingestion], x-access: write, requestBody: *otlpRequest, responses: *otlpResponses}
  /opentelemetry.proto.collector.logs.v1.LogsService/Export:
    parameters: [{$ref: "#/components/parameters/Tenant"}]
    post:
      operationId: pushOtlpGrpc
      summary: Push OpenTelemetry logs over gRPC
      tags: [Ingestion]
      x-access: write
      description: A unary gRPC call. It is also served on `server.otlp_grpc_listen_port`, and without `server.http_path_prefix`.
      requestBody: {required: true, description: "An OTLP `ExportLogsServiceRequest`.", content: {application/grpc: {}}}
      responses:
        "200": {description: "An `ExportLogsServiceResponse`, or an error in `grpc-status`.", content: {application/grpc: {}}}
  /insert/jsonline:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/StaticLabels"},
      {$ref: "#/components/parameters/LabelFields"}, {$ref: "#/components/parameters/TimeField"}]
    post: {operationId: pushJsonLines, summary: "Push JSON objects, each stored verbatim as one log line", tags: [Ingestion],
      x-access: write, requestBody: {$ref: "#/components/requestBodies/Documents"},
      responses: {"204": {$ref: "#/components/responses/Done"}, default: {$ref: "#/components/responses/Error"}}}
  /insert/lines:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/StaticLabels"}]
    post: {operationId: pushLines, summary: "Push plain lines, timestamped on arrival", tags: [Ingestion], x-access: write,
      requestBody: {$ref: "#/components/requestBodies/Documents"},
      responses: {"204": {$ref: "#/components/responses/Done"}, default: {$ref: "#/components/responses/Error"}}}
  /api/v1/status:
    parameters: [{$ref: "#/components/parameters/Tenant"}]
    get: {operationId: getHealth, summary: List the faults that affect the tenant, tags: [Cluster],
      x-access: read, responses: {"200": {$ref: "#/components/responses/Health"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: getHealthPost, summary: "List the faults that affect the tenant (form)", tags: [Cluster],
      x-access: read, responses: {"200": {$ref: "#/components/responses/Health"}, default: {$ref: "#/components/responses/Error"}}}
  /api/v1/status/all:
    get: {operationId: getClusterHealth, summary: List all faults of the cluster, tags: [Cluster],
      x-access: operate, responses: {"200": {$ref: "#/components/responses/Health"}, default: {$ref: "#/components/responses/Error"}}}
  /api/v1/rejections:
    parameters: [{$ref: "#/components/parameters/Tenant"}]
    get: {operationId: listRejections, summary: List why the distributors rejected pushes in the last hour, tags: [Ingestion],
      x-access: read, responses: {"200": {$ref: "#/components/responses/Rejections"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: listRejectionsPost, summary: "List why the distributors rejected pushes in the last hour (form)", tags: [Ingestion],
      x-access: read, responses: {"200": {$ref: "#/components/responses/Rejections"}, default: {$ref: "#/components/responses/Error"}}}
  /elasticsearch/_bulk:
    parameters: &bulkParameters [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/StaticLabels"},
      {$ref: "#/components/parameters/LabelFields"}, {$ref: "#/components/parameters/TimeField"}]
    post:
      operationId: pushBulk
      summary: Push documents in the Elasticsearch bulk format
      tags: [Ingestion]
      x-access: write
      description: >-
        Only the `index` and `create` actions are supported. `_index` becomes the `index` label. Invalid and throttled documents are
        reported in their items; overload and server errors fail the whole request.
      requestBody: {$ref: "#/components/requestBodies/Documents"}
      responses: {"200": {$ref: "#/components/responses/Bulk"}, default: {$ref: "#/components/responses/ElasticsearchError"}}
    put: &bulkAlias {summary: Alias of POST /elasticsearch/_bulk, tags: [Ingestion], x-access: write,
      requestBody: {$ref: "#/components/requestBodies/Documents"},
      responses: {"200": {$ref: "#/components/responses/Bulk"}, default: {$ref: "#/components/responses/ElasticsearchError"}}}
  /_bulk: {parameters: *bulkParameters, post: *bulkAlias, put: *bulkAlias}
  /elasticsearch/{index}/_bulk: &indexBulk
    parameters: [{name: index, in: path, required: true, description: The default for `_index`., schema: {type: string}},
      {$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/StaticLabels"},
      {$ref: "#/components/parameters/LabelFields"}, {$ref: "#/components/parameters/TimeField"}]
    post: *bulkAlias
    put: *bulkAlias
  /{index}/_bulk: *indexBulk
  /elasticsearch/{index}/_doc: &document
    parameters: [&documentIndex {name: index, in: path, required: true, description: The `index` label., schema: {type: string}},
      {$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/StaticLabels"},
      {$ref: "#/components/parameters/LabelFields"}, {$ref: "#/components/parameters/TimeField"}]
    post: &pushDocument {summary: Push one Elasticsearch document, tags: [Ingestion], x-access: write,
      requestBody: {required: true, description: A JSON object., content: {application/json: {schema: {type: object}}}},
      responses: {"201": {description: The document is stored., content: {application/json: {schema: {type: object}}}},
        default: {$ref: "#/components/responses/ElasticsearchError"}}}
  /elasticsearch/{index}/_doc/: *document
  /{index}/_doc: *document
  /{index}/_doc/: *document
  /{index}/events: *document
  /elasticsearch/{index}/{type}:
    parameters: [*documentIndex, {name: type, in: path, required: true, description: Ignored., schema: {type: string}},
      {$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/StaticLabels"},
      {$ref: "#/components/parameters/LabelFields"}, {$ref: "#/components/parameters/TimeField"}]
    post: *pushDocument
  /elasticsearch/{index}/_doc/{id}: &documentWithId
    parameters: [*documentIndex, {name: id, in: path, required: true, description: The structured metadata `_id`., schema: {type: string}},
      {$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/StaticLabels"},
      {$ref: "#/components/parameters/LabelFields"}, {$ref: "#/components/parameters/TimeField"}]
    post: *pushDocument
    put: *pushDocument
  /elasticsearch/{index}/_create/{id}: *documentWithId
  /{index}/_doc/{id}: *documentWithId
  /{index}/_create/{id}: *documentWithId
  /elasticsearch/_{api}: &elasticsearchProbes
    parameters: [{name: api, in: path, required: true, description: "The rest of the path, such as `license` or `ilm/policy/logs`.",
      schema: {type: string}}]
    get: &elasticsearchProbe {summary: Respond to the startup requests of Elasticsearch shippers without any effect, tags: [Ingestion],
      x-access: write, responses: {"200": {description: A fixed response., content: {application/json: {schema: {type: object}}}},
        default: {$ref: "#/components/responses/ElasticsearchError"}}}
    post: *elasticsearchProbe
    put: *elasticsearchProbe
  /_{api}: *elasticsearchProbes
  /elasticsearch:
    get: {operationId: getElasticsearchInfo, summary: Respond to the version check of Elasticsearch shippers, tags: [Ingestion],
      x-access: write,
      responses: {"200": {$ref: "#/components/responses/ElasticsearchInfo"}, default: {$ref: "#/components/responses/Error"}}}
  /elasticsearch/:
    get: {operationId: getElasticsearchInfoAlias, summary: Alias of /elasticsearch, tags: [Ingestion], x-access: write,
      responses: {"200": {$ref: "#/components/responses/ElasticsearchInfo"}, default: {$ref: "#/components/responses/Error"}}}
  # Query
  /loki/api/v1/query_range:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Query"}, {$ref: "#/components/parameters/Start"},
      {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"}, {$ref: "#/components/parameters/Step"},
      {$ref: "#/components/parameters/Interval"}, {$ref: "#/components/parameters/Limit"}, {$ref: "#/components/parameters/Direction"},
      {$ref: "#/components/parameters/QueryTags"}, {$ref: "#/components/parameters/QueryLimits"},
      {$ref: "#/components/parameters/EncodingFlags"}, {$ref: "#/components/parameters/Explain"}]
    get:
      operationId: queryRange
      summary: Run a range query
      tags: [Query]
      x-access: read
      description: Log queries return `streams`; metric queries return a `matrix`. The range may span at most 11,000 steps.
      responses: {"200": {$ref: "#/components/responses/QueryResult"}, default: {$ref: "#/components/responses/Error"}}
    post: {operationId: queryRangePost, summary: Run a range query (form), tags: [Query], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/QueryResult"}, default: {$ref: "#/components/responses/Error"}}}
  /loki/api/v1/query:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Query"}, {$ref: "#/components/parameters/Limit"},
      {$ref: "#/components/parameters/Direction"}, {$ref: "#/components/parameters/QueryTags"},
      {$ref: "#/components/parameters/QueryLimits"}, {$ref: "#/components/parameters/EncodingFlags"},
      {$ref: "#/components/parameters/Explain"},
      {name: time, in: query, description: The evaluation time. Defaults to now., schema: {$ref: "#/components/schemas/Time"}}]
    get: {operationId: query, summary: Run an instant query, tags: [Query], x-access: read,
      responses: {"200": {$ref: "#/components/responses/QueryResult"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: queryPost, summary: Run an instant query (form), tags: [Query], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/QueryResult"}, default: {$ref: "#/components/responses/Error"}}}
  /api/v1/records:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Query"}, {$ref: "#/components/parameters/Limit"},
      {$ref: "#/components/parameters/Start"}, {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"}]
    get: {operationId: listRecords, summary: Get the whole record of each entry, tags: [Analysis], x-access: read,
      responses: {"200": {$ref: "#/components/responses/Records"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: listRecordsPost, summary: Get the whole record of each entry (form), tags: [Analysis], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/Records"}, default: {$ref: "#/components/responses/Error"}}}
  /api/v1/search/explanation:
    parameters: [{$ref: "#/components/parameters/Tenant"},
      {$ref: "#/components/parameters/Start"}, {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"},
      {name: text, in: query, description: A search or a log query., schema: {type: string}}]
    get: {operationId: explainSearch, summary: Explain why a search finds nothing, tags: [Analysis], x-access: read,
      responses: {"200": {$ref: "#/components/responses/Explanation"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: explainSearchPost, summary: Explain why a search finds nothing (form), tags: [Analysis], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/Explanation"}, default: {$ref: "#/components/responses/Error"}}}
  /api/v1/search:
    parameters: [{$ref: "#/components/parameters/Tenant"},
      {$ref: "#/components/parameters/Start"}, {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"},
      {name: for, in: query, description: Makes the selector of a search valid in a rule or takes names for stream labels., schema: {type: string, enum: [rule, streams, delete]}},
      {name: text, in: query, description: A search or a LogQL query. Empty matches all entries., schema: {type: string}}]
    get: {operationId: translateSearch, summary: Translate a search to LogQL, tags: [Analysis], x-access: read,
      responses: {"200": {$ref: "#/components/responses/Translation"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: translateSearchPost, summary: Translate a search to LogQL (form), tags: [Analysis], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/Translation"}, default: {$ref: "#/components/responses/Error"}}}
  /api/v1/entries:
    parameters:
      - {$ref: "#/components/parameters/Tenant"}
      - {$ref: "#/components/parameters/Query"}
      - {$ref: "#/components/parameters/Start"}
      - {$ref: "#/components/parameters/End"}
      - {$ref: "#/components/parameters/Since"}
      - {$ref: "#/components/parameters/Direction"}
      - {$ref: "#/components/parameters/QueryTags"}
      - {$ref: "#/components/parameters/QueryLimits"}
      - {name: format, in: query, description: "Defaults to the first supported type in `Accept`, or `json`.",
          schema: {enum: [json, text, csv, parquet]}}
      - {name: limit, in: query, description: "The page size. A page may hold up to 1,000 more entries that share its last timestamp, or fewer if the lines are long.",
          schema: {type: integer, minimum: 1, maximum: 10000}}
      - {name: cursor, in: query, description: The `X-Next-Cursor` of an earlier response. Valid in both directions.,
          schema: {type: string}}
      - {name: tags, in: query, description: Overrides `X-Query-Tags`., schema: {type: string}}
    get:
      operationId: exportEntries
      summary: Export the entries of a log query
      tags: [Query]
      x-access: read
      description: >-
        Streams all matching entries, or one page if `limit` is set. `max_entries_limit_per_query` does not apply.
      responses: {"200": {$ref: "#/components/responses/Entries"}, default: {$ref: "#/components/responses/Error"}}
    post: {operationId: exportEntriesPost, summary: Export the entries of a log query (form), tags: [Query], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/Entries"}, default: {$ref: "#/components/responses/Error"}}}
  /loki/api/v1/tail:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Query"}, {$ref: "#/components/parameters/Start"},
      {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"}, {$ref: "#/components/parameters/Limit"},
      {$ref: "#/components/parameters/DelayFor"}, {$ref: "#/components/parameters/Regexp"}, {$ref: "#/components/parameters/EncodingFlags"}]
    get:
      operationId: tail
      summary: Tail a log query over WebSocket
      tags: [Query]
      x-access: read
      description: >-
        Sends up to `limit` entries since `start`, then new entries as they arrive. Each text message is a `TailFrame` of at most 100
        entries. Errors after the upgrade close the socket with code 1011 and a reason.
      responses: {"101": {description: Switched to WebSocket.}, default: {$ref: "#/components/responses/Error"}}
  /loki/api/v1/format_query:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Query"}]
    get: {operationId: formatQuery, summary: Format a LogQL query, tags: [Query], x-access: read,
      responses: {"200": {$ref: "#/components/responses/Formatted"}, "400": {$ref: "#/components/responses/InvalidQuery"},
        default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: formatQueryPost, summary: Format a LogQL query (form), tags: [Query], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/Formatted"}, "400": {$ref: "#/components/responses/InvalidQuery"},
        default: {$ref: "#/components/responses/Error"}}}
  # Analysis
  /api/v1/patterns:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Query"}, {$ref: "#/components/parameters/Start"},
      {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"}, {$ref: "#/components/parameters/Step"},
      {$ref: "#/components/parameters/QueryTags"}, {$ref: "#/components/parameters/QueryLimits"},
      {name: limit, in: query, description: Maximum patterns., schema: {type: integer, minimum: 1, maximum: 5000, default: 200}}]
    get: {operationId: getPatterns, summary: Group the lines of a log query into patterns, tags: [Analysis], x-access: read,
      responses: {"200": {$ref: "#/components/responses/PatternReport"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: getPatternsPost, summary: Group the lines of a log query into patterns (form), tags: [Analysis], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/PatternReport"}, default: {$ref: "#/components/responses/Error"}}}
  /api/v1/errors:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Query"}, {$ref: "#/components/parameters/Start"},
      {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"}, {$ref: "#/components/parameters/Step"},
      {$ref: "#/components/parameters/QueryTags"}, {$ref: "#/components/parameters/QueryLimits"},
      {name: history_days, in: query, description: The days before `start` that tell what is new., schema: {type: integer, minimum: 0, maximum: 7, default: 7}},
      {name: limit, in: query, description: Maximum kinds., schema: {type: integer, minimum: 1, maximum: 5000, default: 200}}]
    get: {operationId: getErrors, summary: Group the errors of a log query by kind, tags: [Analysis], x-access: read,
      responses: {"200": {$ref: "#/components/responses/ErrorReport"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: getErrorsPost, summary: Group the errors of a log query by kind (form), tags: [Analysis], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/ErrorReport"}, default: {$ref: "#/components/responses/Error"}}}
  /api/v1/compare:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Query"}, {$ref: "#/components/parameters/Start"},
      {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"}, {$ref: "#/components/parameters/Baseline"},
      {$ref: "#/components/parameters/BaselineStart"}, {$ref: "#/components/parameters/BaselineEnd"},
      {$ref: "#/components/parameters/BaselineOffset"},
      {$ref: "#/components/parameters/QueryTags"}, {$ref: "#/components/parameters/QueryLimits"},
      {name: limit, in: query, description: Maximum rows per list., schema: {type: integer, minimum: 1, maximum: 1000, default: 50}}]
    get: {operationId: compare, summary: Compare a selection with a baseline, tags: [Analysis], x-access: read,
      responses: {"200": {$ref: "#/components/responses/Comparison"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: comparePost, summary: Compare a selection with a baseline (form), tags: [Analysis], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/Comparison"}, default: {$ref: "#/components/responses/Error"}}}
  /api/v1/cost:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Start"}, {$ref: "#/components/parameters/End"},
      {$ref: "#/components/parameters/Since"}, {$ref: "#/components/parameters/QueryTags"}, {$ref: "#/components/parameters/QueryLimits"},
      {name: query, in: query, description: A stream selector. The default is all streams., schema: {type: string}},
      {name: by, in: query, description: The stream label to group by., schema: {type: string, default: service_name}},
      {name: limit, in: query, description: Maximum groups., schema: {type: integer, minimum: 1, maximum: 5000, default: 100}},
      {name: group, in: query, description: The value or query of the group to break down. The default is the largest., schema: {type: string}},
      {name: patterns, in: query, description: Maximum patterns. 0 omits the detail., schema: {type: integer, minimum: 0, maximum: 100, default: 10}}]
    get: {operationId: getCost, summary: Rank services and patterns by stored bytes, tags: [Analysis], x-access: read,
      responses: {"200": {$ref: "#/components/responses/CostReport"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: getCostPost, summary: Rank services and patterns by stored bytes (form), tags: [Analysis], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/CostReport"}, default: {$ref: "#/components/responses/Error"}}}
  /api/v1/runs:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Query"}, {$ref: "#/components/parameters/Start"},
      {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"},
      {$ref: "#/components/parameters/QueryTags"}, {$ref: "#/components/parameters/QueryLimits"},
      {name: by, in: query, description: The label or field that identifies a run. Detected by default., schema: {type: string}},
      {name: format, in: query, description: "`prometheus` returns counts as text.", schema: {enum: [json, prometheus], default: json}},
      {name: limit, in: query, description: Maximum runs., schema: {type: integer, minimum: 1, maximum: 10000, default: 1000}}]
    get: {operationId: listRuns, summary: List runs and how they ended, tags: [Analysis], x-access: read,
      responses: {"200": {$ref: "#/components/responses/RunList"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: listRunsPost, summary: List runs and how they ended (form), tags: [Analysis], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/RunList"}, default: {$ref: "#/components/responses/Error"}}}
  /api/v1/runs/summary:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Query"}, {$ref: "#/components/parameters/Start"},
      {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"},
      {$ref: "#/components/parameters/QueryTags"}, {$ref: "#/components/parameters/QueryLimits"},
      {name: by, in: query, description: The label or field that identifies a run. Detected by default., schema: {type: string}},
      {name: group_by, in: query, required: true, description: What the runs are grouped by., schema: {enum: [node, owner, category]}}]
    get: {operationId: summarizeRuns, summary: "Add up failures, hangs and GPU hours", tags: [Analysis], x-access: read,
      responses: {"200": {$ref: "#/components/responses/RunSummary"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: summarizeRunsPost, summary: "Add up failures, hangs and GPU hours (form)", tags: [Analysis], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/RunSummary"}, default: {$ref: "#/components/responses/Error"}}}
  /api/v1/runs/diagnosis:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Query"}, {$ref: "#/components/parameters/Start"},
      {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"},
      {$ref: "#/components/parameters/QueryTags"}, {$ref: "#/components/parameters/QueryLimits"},
      {name: by, in: query, description: The label or field that identifies a run. Detected by default., schema: {type: string}},
      {name: run, in: query, description: "The ID or an alias of the run. By default, the run of the newest selected line.", schema: {type: string}}]
    get: {operationId: diagnoseRun, summary: Explain why a run failed, tags: [Analysis], x-access: read,
      responses: {"200": {$ref: "#/components/responses/RunReport"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: diagnoseRunPost, summary: Explain why a run failed (form), tags: [Analysis], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/RunReport"}, default: {$ref: "#/components/responses/Error"}}}
  # Metadata
  /loki/api/v1/labels:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Filter"},
      {$ref: "#/components/parameters/Start"}, {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"}]
    get: {operationId: listLabels, summary: List label names, tags: [Metadata], x-access: read,
      responses: {"200": {$ref: "#/components/responses/Labels"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: listLabelsPost, summary: List label names (form), tags: [Metadata], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/Labels"}, default: {$ref: "#/components/responses/Error"}}}
  /loki/api/v1/label:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Filter"},
      {$ref: "#/components/parameters/Start"}, {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"}]
    get: {operationId: listLabelsAlias, summary: Alias of /loki/api/v1/labels, tags: [Metadata], x-access: read,
      responses: {"200": {$ref: "#/components/responses/Labels"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: listLabelsAliasPost, summary: Alias of /loki/api/v1/labels (form), tags: [Metadata], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/Labels"}, default: {$ref: "#/components/responses/Error"}}}
  /loki/api/v1/label/{name}/values:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Name"}, {$ref: "#/components/parameters/Filter"},
      {$ref: "#/components/parameters/Start"}, {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"}]
    get: {operationId: listLabelValues, summary: List the values of a label, tags: [Metadata], x-access: read,
      responses: {"200": {$ref: "#/components/responses/Labels"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: listLabelValuesPost, summary: List the values of a label (form), tags: [Metadata], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/Labels"}, default: {$ref: "#/components/responses/Error"}}}
  /loki/api/v1/series:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Match"}, {$ref: "#/components/parameters/Start"},
      {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"}]
    get: {operationId: listSeries, summary: List streams, tags: [Metadata], x-access: read,
      responses: {"200": {$ref: "#/components/responses/Series"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: listSeriesPost, summary: List streams (form), tags: [Metadata], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/Series"}, default: {$ref: "#/components/responses/Error"}}}
  /loki/api/v1/patterns:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Selector"},
      {$ref: "#/components/parameters/Start"}, {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"},
      {$ref: "#/components/parameters/Step"}]
    get: {operationId: listPatterns, summary: List line patterns, tags: [Metadata], x-access: read,
      responses: {"200": {$ref: "#/components/responses/Patterns"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: listPatternsPost, summary: List line patterns (form), tags: [Metadata], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/Patterns"}, default: {$ref: "#/components/responses/Error"}}}
  /loki/api/v1/index/stats:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Selector"},
      {$ref: "#/components/parameters/Start"}, {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"}]
    get: {operationId: getIndexStats, summary: "Count streams, chunks, bytes and entries", tags: [Metadata], x-access: read,
      responses: {"200": {$ref: "#/components/responses/IndexStats"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: getIndexStatsPost, summary: "Count streams, chunks, bytes and entries (form)", tags: [Metadata], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/IndexStats"}, default: {$ref: "#/components/responses/Error"}}}
  /loki/api/v1/index/shards:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Selector"},
      {$ref: "#/components/parameters/Start"}, {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"}]
    get: {operationId: getIndexShards, summary: Get the query shards, tags: [Metadata], x-access: read,
      responses: {"200": {$ref: "#/components/responses/Shards"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: getIndexShardsPost, summary: Get the query shards (form), tags: [Metadata], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/Shards"}, default: {$ref: "#/components/responses/Error"}}}
  /loki/api/v1/index/volume:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Selector"},
      {$ref: "#/components/parameters/Start"}, {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"},
      {$ref: "#/components/parameters/VolumeLimit"}, {$ref: "#/components/parameters/TargetLabels"},
      {$ref: "#/components/parameters/AggregateBy"}]
    get: {operationId: getVolume, summary: Get the total log volume, tags: [Metadata], x-access: read,
      responses: {"200": {$ref: "#/components/responses/Volume"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: getVolumePost, summary: Get the total log volume (form), tags: [Metadata], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/Volume"}, default: {$ref: "#/components/responses/Error"}}}
  /loki/api/v1/index/volume_range:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Selector"},
      {$ref: "#/components/parameters/Start"}, {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"},
      {$ref: "#/components/parameters/Step"}, {$ref: "#/components/parameters/VolumeLimit"}, {$ref: "#/components/parameters/TargetLabels"},
      {$ref: "#/components/parameters/AggregateBy"}]
    get: {operationId: getVolumeRange, summary: Get the log volume per step, tags: [Metadata], x-access: read,
      responses: {"200": {$ref: "#/components/responses/Volume"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: getVolumeRangePost, summary: Get the log volume per step (form), tags: [Metadata], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/Volume"}, default: {$ref: "#/components/responses/Error"}}}
  /loki/api/v1/detected_labels:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Filter"},
      {$ref: "#/components/parameters/Start"}, {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"}]
    get: {operationId: listDetectedLabels, summary: List labels with their cardinality, tags: [Metadata], x-access: read,
      responses: {"200": {$ref: "#/components/responses/DetectedLabels"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: listDetectedLabelsPost, summary: List labels with their cardinality (form), tags: [Metadata], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/DetectedLabels"}, default: {$ref: "#/components/responses/Error"}}}
  /loki/api/v1/detected_fields:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Query"}, {$ref: "#/components/parameters/Start"},
      {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"}, {$ref: "#/components/parameters/LineLimit"},
      {$ref: "#/components/parameters/FieldLimit"}]
    get: {operationId: listDetectedFields, summary: Detect fields in the newest entries, tags: [Metadata], x-access: read,
      responses: {"200": {$ref: "#/components/responses/DetectedFields"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: listDetectedFieldsPost, summary: Detect fields in the newest entries (form), tags: [Metadata], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/DetectedFields"}, default: {$ref: "#/components/responses/Error"}}}
  /loki/api/v1/detected_field/{name}/values:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Name"}, {$ref: "#/components/parameters/Query"},
      {$ref: "#/components/parameters/Start"}, {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"},
      {$ref: "#/components/parameters/LineLimit"}, {$ref: "#/components/parameters/FieldLimit"}]
    get: {operationId: listDetectedFieldValues, summary: List the values of a detected field, tags: [Metadata], x-access: read,
      responses: {"200": {$ref: "#/components/responses/FieldValues"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: listDetectedFieldValuesPost, summary: List the values of a detected field (form), tags: [Metadata], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/FieldValues"}, default: {$ref: "#/components/responses/Error"}}}
  /mcp:
    post:
      operationId: sendMcpMessage
      summary: Send a message of the Model Context Protocol (streamable HTTP, without sessions)
      tags: [Analysis]
      x-access: read
      requestBody: {required: true, description: A JSON-RPC message of at most 64 KiB., content: {application/json: {schema: {type: object}}}}
      responses:
        "200": {description: The JSON-RPC response., content: {application/json: {schema: {type: object}}}}
        "202": {description: The message was a notification.}
        default: {$ref: "#/components/responses/Error"}
  /api/v1/curves:
    parameters: [{$ref: "#/components/parameters/Tenant"},
      {name: query, in: query, required: true, description: One log query for each run., schema: {type: array, maxItems: 20, items: {type: string}}},
      {name: field, in: query, description: The numeric field to chart. The default is each run's loss., schema: {type: string}},
      {name: x, in: query, description: "`step`, `epoch`, `time`, `index` or a numeric field.", schema: {type: string, default: step}},
      {$ref: "#/components/parameters/Start"}, {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"}]
    get:
      operationId: getCurves
      summary: Chart a numeric field of several runs
      tags: [Metadata]
      x-access: read
      responses:
        "200": &curves
          description: The numeric fields, and one downsampled series for each query.
          content:
            application/json:
              schema:
                type: object
                properties:
                  field: {type: string}
                  x: {type: string}
                  fields: {type: array, items: {type: string}}
                  warnings: {type: array, items: {type: string}}
                  series:
                    type: array
                    items:
                      type: object
                      properties:
                        field: {type: string}
                        last: {type: [number, string, "null"]}
                        points: {type: array, items: {type: object, properties: {x: {type: number}, y: {type: [number, string]},
                          min: {type: number}, max: {type: number}, count: {type: integer}, timestamp: {type: string, format: date-time}}}}
        default: {$ref: "#/components/responses/Error"}
    post: {operationId: getCurvesPost, summary: Chart a numeric field of several runs (form), tags: [Metadata], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": *curves, default: {$ref: "#/components/responses/Error"}}}
  /api/v1/field-columns:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Filter"},
      {$ref: "#/components/parameters/Start"}, {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"}]
    get:
      operationId: listFieldColumns
      summary: List field columns
      tags: [Metadata]
      x-access: read
      description: Samples up to 32 blocks across the time range. Entries still in memory are not counted.
      responses: {"200": {$ref: "#/components/responses/FieldColumns"}, default: {$ref: "#/components/responses/Error"}}
    post: {operationId: listFieldColumnsPost, summary: List field columns (form), tags: [Metadata], x-access: read,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/FieldColumns"}, default: {$ref: "#/components/responses/Error"}}}
  # Active queries
  /api/v1/active-queries:
    parameters: [{$ref: "#/components/parameters/Tenant"}]
    get: {operationId: listActiveQueries, summary: List the tenant's running queries, tags: [Active queries], x-access: read,
      responses: {"200": {$ref: "#/components/responses/ActiveQueries"}, default: {$ref: "#/components/responses/Error"}}}
  /api/v1/active-queries/all:
    get: {operationId: listAllActiveQueries, summary: List the running queries of all tenants or of those that a proxy names,
      tags: [Active queries], x-access: operate,
      responses: {"200": {$ref: "#/components/responses/ActiveQueries"}, default: {$ref: "#/components/responses/Error"}}}
  /api/v1/active-queries/{id}:
    delete: {operationId: cancelQuery, summary: Cancel a running query (404 if the caller may not), tags: [Active queries], x-access: admin,
      parameters: [{name: id, in: path, required: true, schema: {type: string}}],
      responses: {"204": {$ref: "#/components/responses/Done"}, default: {$ref: "#/components/responses/Error"}}}
  # Deletion
  /loki/api/v1/delete:
    parameters: [{$ref: "#/components/parameters/Tenant"}]
    get: {operationId: listDeleteRequests, summary: List delete requests, tags: [Deletion], x-access: delete,
      responses: {"200": {$ref: "#/components/responses/DeleteRequests"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: createDeleteRequest, summary: Create a delete request, tags: [Deletion], x-access: delete,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      parameters: [{$ref: "#/components/parameters/Query"}, {$ref: "#/components/parameters/DeleteStart"},
        {$ref: "#/components/parameters/DeleteEnd"}, {$ref: "#/components/parameters/MaxInterval"}],
      responses: {"204": {$ref: "#/components/responses/DeleteAccepted"}, default: {$ref: "#/components/responses/Error"}}}
    put: {operationId: createDeleteRequestPut, summary: Alias of POST, tags: [Deletion], x-access: delete,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      parameters: [{$ref: "#/components/parameters/Query"}, {$ref: "#/components/parameters/DeleteStart"},
        {$ref: "#/components/parameters/DeleteEnd"}, {$ref: "#/components/parameters/MaxInterval"}],
      responses: {"204": {$ref: "#/components/responses/DeleteAccepted"}, default: {$ref: "#/components/responses/Error"}}}
    delete: {operationId: cancelDeleteRequest, summary: Cancel a delete request that is not yet processed, tags: [Deletion],
      x-access: delete,
      parameters: [{name: request_id, in: query, required: true, schema: {type: string}},
        {name: force, in: query, description: Also cancel a partly processed request., schema: {type: boolean, default: false}}],
      responses: {"204": {$ref: "#/components/responses/Done"}, default: {$ref: "#/components/responses/Error"}}}
  /loki/api/v1/cache/generation_numbers:
    parameters: [{$ref: "#/components/parameters/Tenant"}]
    get: {operationId: getDeleteGeneration, summary: Get the generation of the tenant's delete requests, tags: [Deletion], x-access: delete,
      responses: {"200": {$ref: "#/components/responses/Generation"}, default: {$ref: "#/components/responses/Error"}}}
  # Rules
  /loki/api/v1/rules:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/RuleLabels"}]
    get: {operationId: listRuleGroups, summary: List all rule groups, tags: [Rules], x-access: read,
      responses: {"200": {$ref: "#/components/responses/RuleGroups"}, default: {$ref: "#/components/responses/Error"}}}
  /loki/api/v1/rules/{namespace}:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Namespace"}]
    get: {operationId: listNamespaceRuleGroups, summary: List the rule groups of a namespace, tags: [Rules], x-access: read,
      parameters: [{$ref: "#/components/parameters/RuleLabels"}],
      responses: {"200": {$ref: "#/components/responses/RuleGroups"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: setRuleGroup, summary: Create or replace a rule group, tags: [Rules], x-access: rules,
      parameters: [{$ref: "#/components/parameters/IfMatch"}, {$ref: "#/components/parameters/IfNoneMatch"}],
      requestBody: {$ref: "#/components/requestBodies/RuleGroup"},
      responses: {"202": {$ref: "#/components/responses/RulerStatus"}, default: {$ref: "#/components/responses/Error"}}}
    delete: {operationId: deleteRuleNamespace, summary: Delete a namespace and its rule groups, tags: [Rules], x-access: rules,
      responses: {"202": {$ref: "#/components/responses/RulerStatus"}, "500": {$ref: "#/components/responses/RulerStatus"},
        default: {$ref: "#/components/responses/Error"}}}
  /loki/api/v1/rules/{namespace}/{group}:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Namespace"},
      {$ref: "#/components/parameters/Group"}]
    get: {operationId: getRuleGroup, summary: Get a rule group, tags: [Rules], x-access: read,
      responses: {"200": {$ref: "#/components/responses/RuleGroup"}, default: {$ref: "#/components/responses/Error"}}}
    delete: {operationId: deleteRuleGroup, summary: Delete a rule group, tags: [Rules], x-access: rules,
      responses: {"202": {$ref: "#/components/responses/RulerStatus"}, "500": {$ref: "#/components/responses/RulerStatus"},
        default: {$ref: "#/components/responses/Error"}}}
  /prometheus/api/v1/rules:
    parameters:
      - {$ref: "#/components/parameters/Tenant"}
      - {name: type, in: query, schema: {enum: [alert, record]}}
      - {name: "rule_name[]", in: query, schema: {$ref: "#/components/schemas/Strings"}}
      - {name: "rule_group[]", in: query, schema: {$ref: "#/components/schemas/Strings"}}
      - {name: "file[]", in: query, description: Namespaces., schema: {$ref: "#/components/schemas/Strings"}}
      - {name: "match[]", in: query, description: Selectors for the rule's labels., schema: {$ref: "#/components/schemas/Strings"}}
      - {name: exclude_alerts, in: query, schema: {type: boolean, default: false}}
    get:
      operationId: listRuleStates
      summary: List rules with their evaluation state
      tags: [Rules]
      x-access: read
      description: The brackets in parameter names are optional.
      responses:
        "200": {$ref: "#/components/responses/RulerStatus"}
        "400": {$ref: "#/components/responses/RulerStatus"}
        default: {$ref: "#/components/responses/Error"}
  /api/v1/notifications:
    parameters: [{$ref: "#/components/parameters/Tenant"}]
    get: {operationId: listNotifications, summary: List the channels and the recent notifications, tags: [Rules], x-access: read,
      responses: {"200": {description: "`channels`, `has_alertmanager`, `notifications`, `total_notifications` and `monitor_lag_seconds`.",
        content: {application/json: {schema: {type: object}}}}, default: {$ref: "#/components/responses/Error"}}}
  /api/v1/channels/{channel}/test:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {name: channel, in: path, required: true, schema: {type: string}}]
    post: {operationId: testChannel, summary: Send a test message to a channel, tags: [Rules], x-access: rules,
      responses: {"204": {$ref: "#/components/responses/Done"}, default: {$ref: "#/components/responses/Error"}}}
  /api/v1/searches:
    parameters: [{$ref: "#/components/parameters/Tenant"}]
    get: {operationId: listSavedSearches, summary: List the saved searches, tags: [Rules], x-access: read,
      responses: {"200": {$ref: "#/components/responses/SavedSearches"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: listSavedSearchesPost, summary: "List the saved searches (form)", tags: [Rules], x-access: read,
      responses: {"200": {$ref: "#/components/responses/SavedSearches"}, default: {$ref: "#/components/responses/Error"}}}
    put: {operationId: saveSearch, summary: Create or replace a saved search, tags: [Rules], x-access: rules,
      parameters: [{$ref: "#/components/parameters/SearchName"}, {$ref: "#/components/parameters/IfMatch"}, {$ref: "#/components/parameters/IfNoneMatch"}],
      requestBody: {required: true, content: {application/json: {schema: {type: object, required: [view],
        properties: {view: {type: string, description: The URL parameters of the web UI.}}}}}},
      responses: {"200": {description: The new `version`., content: {application/json: {schema: {type: object}}}}, default: {$ref: "#/components/responses/Error"}}}
    delete: {operationId: deleteSavedSearch, summary: Delete a saved search, tags: [Rules], x-access: rules,
      parameters: [{$ref: "#/components/parameters/SearchName"}, {$ref: "#/components/parameters/IfMatch"}],
      responses: {"204": {$ref: "#/components/responses/Done"}, default: {$ref: "#/components/responses/Error"}}}
  /ruler/rule_groups:
    get: {operationId: listAllRules, summary: List the rule groups of all tenants, tags: [Rules], x-access: operate,
      responses: {"200": {description: "The groups by tenant and namespace. A tenant whose rules are unreadable has `null` and a comment.",
        content: {application/yaml: {}}}, default: {$ref: "#/components/responses/Error"}}}
  /prometheus/api/v1/alerts:
    parameters: [{$ref: "#/components/parameters/Tenant"}]
    get: {operationId: listAlerts, summary: List pending and firing alerts, tags: [Rules], x-access: read,
      responses: {"200": {$ref: "#/components/responses/RulerStatus"}, default: {$ref: "#/components/responses/Error"}}}
  # Status
  /ready:
    get: {operationId: getReadiness, summary: Check readiness (503 with the reason during startup and shutdown), tags: [Status],
      x-access: open, security: [],
      responses: {"200": {$ref: "#/components/responses/Text"}, default: {$ref: "#/components/responses/Error"}}}
  /metrics:
    get: {operationId: getMetrics, summary: Get metrics in the Prometheus text format, tags: [Status], x-access: metrics,
      responses: {"200": {$ref: "#/components/responses/Text"}, default: {$ref: "#/components/responses/Error"}}}
  /api/v1/whoami:
    get:
      operationId: getAccount
      summary: Describe the caller's account
      tags: [Status]
      x-access: authenticated
      responses:
        "200":
          description: The account. Its kind is `anonymous` if authentication is off.
          content:
            application/json:
              schema:
                type: object
                required: [name, kind, session, operate, tenants]
                properties:
                  name: {type: string}
                  kind: {enum: [user, token, oidc, anonymous]}
                  session: {type: boolean, description: Whether a session cookie authenticated the request.}
                  operate: {type: boolean, description: Whether the account may operate the cluster.}
                  tenants:
                    type: array
                    items:
                      type: object
                      required: [id, permissions, selectors]
                      properties:
                        id: {type: string, description: "A tenant ID, or `*` for all unlisted tenants except `_audit`."}
                        permissions: {type: array, items: {enum: [write, import, read, rules, delete, admin]}}
                        selectors: {type: object, description: The selectors of each permission that does not cover all streams.,
                          additionalProperties: {type: array, items: {type: string}}}
        default: {$ref: "#/components/responses/Error"}
  /services:
    get: {operationId: listServices, summary: List the services of the process and their states, tags: [Status], x-access: operate,
      responses: {"200": {$ref: "#/components/responses/Text"}, default: {$ref: "#/components/responses/Error"}}}
  /config:
    get: {operationId: getConfig, summary: "Get the effective configuration, with secrets redacted", tags: [Status], x-access: operate,
      parameters: [{name: mode, in: query, description: Return the changed settings or the defaults., schema: {enum: [diff, defaults]}}],
      responses: {"200": {$ref: "#/components/responses/Yaml"}, default: {$ref: "#/components/responses/Error"}}}
  /runtime_config:
    get: {operationId: getRuntimeConfig, summary: Get the limits of all tenants that have overrides, tags: [Status], x-access: operate,
      parameters: [{name: mode, in: query, description: Return only the overridden limits., schema: {enum: [diff]}}],
      responses: {"200": {$ref: "#/components/responses/Yaml"}, default: {$ref: "#/components/responses/Error"}}}
  /config/tenant/v1/limits:
    parameters: [{$ref: "#/components/parameters/Tenant"}]
    get: {operationId: getTenantLimits, summary: Get the tenant's limits, tags: [Status], x-access: read,
      responses: {"200": {$ref: "#/components/responses/Yaml"}, default: {$ref: "#/components/responses/Error"}}}
  /loki/api/v1/drilldown-limits:
    parameters: [{$ref: "#/components/parameters/Tenant"}]
    get: {operationId: getDrilldownLimits, summary: Get the limits and features for Grafana Logs Drilldown, tags: [Status], x-access: read,
      responses: {"200": {$ref: "#/components/responses/DrilldownLimits"}, default: {$ref: "#/components/responses/Error"}}}
  /loki/api/v1/status/buildinfo:
    get: {operationId: getBuildInfo, summary: Get version and build information, tags: [Status], x-access: read,
      responses: {"200": {$ref: "#/components/responses/BuildInfo"}, default: {$ref: "#/components/responses/Error"}}}
  /log_level:
    get: {operationId: getLogLevel, summary: Get the log level, tags: [Status], x-access: operate,
      responses: {"200": {$ref: "#/components/responses/LogLevel"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: setLogLevel, summary: Set the log level, tags: [Status], x-access: operate,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      parameters: [{name: log_level, in: query, description: Required., schema: {enum: [debug, info, warn, error]}}],
      responses: {"200": {$ref: "#/components/responses/LogLevel"}, "400": {$ref: "#/components/responses/LogLevel"},
        default: {$ref: "#/components/responses/Error"}}}
  # Cluster
  /flush:
    parameters: [{$ref: "#/components/parameters/Wait"}]
    post:
      operationId: flush
      summary: Flush all in-memory entries to the tables
      tags: [Cluster]
      x-access: operate
      description: An ingester flushes itself. A distributor or query frontend flushes all ingesters.
      requestBody: {$ref: "#/components/requestBodies/Form"}
      responses: {"204": {$ref: "#/components/responses/Done"}, default: {$ref: "#/components/responses/Error"}}
    get: {operationId: flushGet, summary: Alias of POST (403 for browsers), tags: [Cluster], x-access: operate,
      responses: {"204": {$ref: "#/components/responses/Done"}, default: {$ref: "#/components/responses/Error"}}}
  /flush/tenant:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Wait"}]
    post: {operationId: flushTenant, summary: Flush one tenant's in-memory entries, tags: [Cluster], x-access: admin,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"204": {$ref: "#/components/responses/Done"}, default: {$ref: "#/components/responses/Error"}}}
  /ingester/prepare_shutdown:
    post:
      operationId: prepareShutdown
      summary: Mark the ingester to flush and leave the cluster at its next shutdown
      tags: [Cluster]
      x-access: operate
      description: The mark is persistent.
      responses: {"204": {$ref: "#/components/responses/Done"}, default: {$ref: "#/components/responses/Error"}}
    get: {operationId: getShutdownMark, summary: Get the shutdown mark (`set` or `unset`), tags: [Cluster], x-access: operate,
      responses: {"200": {$ref: "#/components/responses/Text"}, default: {$ref: "#/components/responses/Error"}}}
    delete: {operationId: clearShutdownMark, summary: Clear the shutdown mark, tags: [Cluster], x-access: operate,
      responses: {"204": {$ref: "#/components/responses/Done"}, default: {$ref: "#/components/responses/Error"}}}
  /ingester/shutdown:
    parameters:
      - {name: flush, in: query, description: Flush in-memory entries first., schema: {type: boolean, default: true}}
      - {name: terminate, in: query, description: Exit the process afterward., schema: {type: boolean, default: true}}
      - {name: delete_ring_tokens, in: query, description: "Ignored, because tokens derive from the member name.", schema: {type: boolean}}
    post: {operationId: shutDownIngester, summary: Take the ingester out of service, tags: [Cluster], x-access: operate,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"204": {$ref: "#/components/responses/Done"}, default: {$ref: "#/components/responses/Error"}}}
    get: {operationId: shutDownIngesterGet, summary: Alias of POST (403 for browsers), tags: [Cluster], x-access: operate,
      responses: {"204": {$ref: "#/components/responses/Done"}, default: {$ref: "#/components/responses/Error"}}}
  /ring:
    get: {operationId: getRing, summary: Get the ingester ring, tags: [Cluster], x-access: operate,
      responses: {"200": {$ref: "#/components/responses/Ring"}, default: {$ref: "#/components/responses/Error"}}}
    post:
      operationId: forgetIngester
      summary: Remove a dead ingester from the registry
      tags: [Cluster]
      x-access: operate
      description: Entries that only this ingester held are lost. Returns 400 if the ingester is alive and 404 if it is unknown.
      parameters:
        - {name: forget, in: query, description: Required. The name of the ingester., schema: {type: string}}
      requestBody: {$ref: "#/components/requestBodies/Form"}
      responses: {"302": {description: Redirects to the ring page.}, default: {$ref: "#/components/responses/Error"}}
  /memberlist:
    get: {operationId: listMembers, summary: List the cluster members, tags: [Cluster], x-access: operate,
      responses: {"200": {$ref: "#/components/responses/Members"}, default: {$ref: "#/components/responses/Error"}}}
  /compactor/ring:
    get: {operationId: getCompactorRing, summary: List the compactors, tags: [Cluster], x-access: operate,
      responses: {"200": {$ref: "#/components/responses/Ring"}, default: {$ref: "#/components/responses/Error"}}}
  /compactor/status:
    get: {operationId: getCompactorStatus, summary: Get the status of the tables that this compactor owns, tags: [Cluster], x-access: operate,
      responses: {"200": {$ref: "#/components/responses/CompactorStatus"}, default: {$ref: "#/components/responses/Error"}}}
  # Web UI
  /:
    get: {operationId: getUi, summary: Get the web UI, tags: [Web UI], x-access: authenticated,
      description: "Requires `text/html` in `Accept`. Elasticsearch clients get the response of `/elasticsearch`, and others get 404.",
      responses: {"200": {description: The HTML document., content: {text/html: {}}}, "304": {description: The ETag matches.},
        default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: postRoot, summary: Always returns 404 (as Loki does), tags: [Web UI], x-access: authenticated,
      responses: {"404": {$ref: "#/components/responses/Error"}, default: {$ref: "#/components/responses/Error"}}}
  /explore:
    get: {operationId: openExploreLink, summary: Open a Grafana Explore link in the web UI, tags: [Web UI], x-access: authenticated,
      parameters: [{name: left, in: query, description: "Explore state as JSON. Uses `queries[0].expr` and `range`.", schema: {type: string}}],
      responses: {"303": {description: Redirects to the web UI with the query.}, default: {$ref: "#/components/responses/Error"}}}
  /runs/{id}:
    parameters: [{name: id, in: path, required: true, description: "The ID or an alias of a run. It may contain slashes.", schema: {type: string}}]
    get: {operationId: openRun, summary: Open the page of a run in the web UI, tags: [Web UI], x-access: authenticated,
      responses: {"303": {description: Redirects to the web UI.}, default: {$ref: "#/components/responses/Error"}}}
  /ui/{name}:
    parameters: [{$ref: "#/components/parameters/Name"}]
    get: {operationId: getUiAsset, summary: Get a static asset or the settings of the web UI, tags: [Web UI], x-access: authenticated,
      responses: {"200": {description: The file., content: {text/javascript: {}, text/css: {}, image/svg+xml: {}, application/json: {}}},
        "304": {description: The ETag matches.}, default: {$ref: "#/components/responses/Error"}}}
  # Sign-in. Served only if auth.oidc.client_id is set.
  /auth/login:
    get: {operationId: signIn, summary: Start single sign-on in a browser, tags: [Web UI], x-access: open, security: [],
      parameters: [{name: next, in: query, description: "The path and query to return to, without the path prefix.", schema: {type: string}}],
      responses: {"303": {description: Redirects to the provider.}, default: {description: A page that explains the failure.}}}
  /auth/callback:
    get: {operationId: finishSignIn, summary: Receive the provider's response and set the session cookie, tags: [Web UI],
      x-access: open, security: [],
      parameters: [{name: code, in: query, schema: {type: string}}, {name: state, in: query, required: true, schema: {type: string}}],
      responses: {"303": {description: Redirects to `next`.}, default: {description: A page that explains the failure.}}}
  /auth/logout:
    post: {operationId: signOut, summary: Remove the session cookie, tags: [Web UI], x-access: open, security: [],
      responses: {"204": {$ref: "#/components/responses/Done"}, default: {$ref: "#/components/responses/Error"}}}
  # Legacy routes. Use their /loki/api/v1 equivalents.
  /api/prom/push:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Import"}]
    post: {operationId: legacyPush, summary: Push entries, tags: [Ingestion], x-access: write, deprecated: true,
      requestBody: {$ref: "#/components/requestBodies/LegacyPush"},
      responses: {"204": {$ref: "#/components/responses/Done"}, default: {$ref: "#/components/responses/Error"}}}
  /api/prom/query:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Query"}, {$ref: "#/components/parameters/Start"},
      {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"}, {$ref: "#/components/parameters/Interval"},
      {$ref: "#/components/parameters/Limit"}, {$ref: "#/components/parameters/Direction"}, {$ref: "#/components/parameters/Regexp"}]
    get: {operationId: legacyQuery, summary: Run a log query, tags: [Query], x-access: read, deprecated: true,
      responses: {"200": {$ref: "#/components/responses/LegacyStreams"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: legacyQueryPost, summary: Run a log query (form), tags: [Query], x-access: read, deprecated: true,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/LegacyStreams"}, default: {$ref: "#/components/responses/Error"}}}
  /api/prom/tail:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Query"}, {$ref: "#/components/parameters/Start"},
      {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"}, {$ref: "#/components/parameters/Limit"},
      {$ref: "#/components/parameters/DelayFor"}, {$ref: "#/components/parameters/Regexp"}]
    get: {operationId: legacyTail, summary: Tail a log query over WebSocket, tags: [Query], x-access: read, deprecated: true,
      responses: {"101": {description: Switched to WebSocket. Messages hold `LegacyStream` objects.},
        default: {$ref: "#/components/responses/Error"}}}
  /api/prom/label:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Filter"},
      {$ref: "#/components/parameters/Start"}, {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"}]
    get: {operationId: legacyListLabels, summary: List label names, tags: [Metadata], x-access: read, deprecated: true,
      responses: {"200": {$ref: "#/components/responses/LegacyLabels"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: legacyListLabelsPost, summary: List label names (form), tags: [Metadata], x-access: read, deprecated: true,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/LegacyLabels"}, default: {$ref: "#/components/responses/Error"}}}
  /api/prom/label/{name}/values:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Name"}, {$ref: "#/components/parameters/Filter"},
      {$ref: "#/components/parameters/Start"}, {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"}]
    get: {operationId: legacyListLabelValues, summary: List the values of a label, tags: [Metadata], x-access: read, deprecated: true,
      responses: {"200": {$ref: "#/components/responses/LegacyLabels"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: legacyListLabelValuesPost, summary: List the values of a label (form), tags: [Metadata], x-access: read,
      deprecated: true, requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/LegacyLabels"}, default: {$ref: "#/components/responses/Error"}}}
  /api/prom/series:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Match"}, {$ref: "#/components/parameters/Start"},
      {$ref: "#/components/parameters/End"}, {$ref: "#/components/parameters/Since"}]
    get: {operationId: legacyListSeries, summary: List streams, tags: [Metadata], x-access: read, deprecated: true,
      responses: {"200": {$ref: "#/components/responses/Series"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: legacyListSeriesPost, summary: List streams (form), tags: [Metadata], x-access: read, deprecated: true,
      requestBody: {$ref: "#/components/requestBodies/Form"},
      responses: {"200": {$ref: "#/components/responses/Series"}, default: {$ref: "#/components/responses/Error"}}}
  /api/prom/rules:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/RuleLabels"}]
    get: {operationId: legacyListRuleGroups, summary: List all rule groups, tags: [Rules], x-access: read, deprecated: true,
      responses: {"200": {$ref: "#/components/responses/RuleGroups"}, default: {$ref: "#/components/responses/Error"}}}
  /api/prom/rules/{namespace}:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Namespace"}]
    get: {operationId: legacyListNamespaceRuleGroups, summary: List the rule groups of a namespace, tags: [Rules], x-access: read,
      deprecated: true, parameters: [{$ref: "#/components/parameters/RuleLabels"}],
      responses: {"200": {$ref: "#/components/responses/RuleGroups"}, default: {$ref: "#/components/responses/Error"}}}
    post: {operationId: legacySetRuleGroup, summary: Create or replace a rule group, tags: [Rules], x-access: rules, deprecated: true,
      requestBody: {$ref: "#/components/requestBodies/RuleGroup"},
      responses: {"202": {$ref: "#/components/responses/RulerStatus"}, default: {$ref: "#/components/responses/Error"}}}
    delete: {operationId: legacyDeleteRuleNamespace, summary: Delete a namespace and its rule groups, tags: [Rules], x-access: rules,
      deprecated: true,
      responses: {"202": {$ref: "#/components/responses/RulerStatus"}, "500": {$ref: "#/components/responses/RulerStatus"},
        default: {$ref: "#/components/responses/Error"}}}
  /api/prom/rules/{namespace}/{group}:
    parameters: [{$ref: "#/components/parameters/Tenant"}, {$ref: "#/components/parameters/Namespace"},
      {$ref: "#/components/parameters/Group"}]
    get: {operationId: legacyGetRuleGroup, summary: Get a rule group, tags: [Rules], x-access: read, deprecated: true,
      responses: {"200": {$ref: "#/components/responses/RuleGroup"}, default: {$ref: "#/components/responses/Error"}}}
    delete: {operationId: legacyDeleteRuleGroup, summary: Delete a rule group, tags: [Rules], x-access: rules, deprecated: true,
      responses: {"202": {$ref: "#/components/responses/RulerStatus"}, "500": {$ref: "#/components/responses/RulerStatus"},
        default: {$ref: "#/components/responses/Error"}}}

components:
  securitySchemes:
    bearerAuth: {type: http, scheme: bearer, description: A token whose SHA-256 hash is listed in `auth.file`.}
    basicAuth: {type: http, scheme: basic, description: A user name and password listed in `auth.file`.}

  parameters:
    Tenant:
      name: X-Scope-OrgID
      in: header
      description: >-
        The tenant ID: at most 150 bytes of `0-9A-Za-z!-_.*'()`. Required if `auth_enabled` or `auth.file` is set, unless the
        account has exactly one tenant. Otherwise it is ignored and all data belongs to `no_auth_tenant`. With
        `querier.multi_tenant_queries_enabled`, queries and metadata requests accept several IDs, as in `a|b`; tails do not.
        With `lbac.enabled`, the header `X-Prom-Label-Policy` (`tenant:URL-encoded selector`) limits a request to some streams.
      schema: {type: string}
    Query: {name: query, in: query, description: Required. A LogQL query., schema: {type: string}}
    Selector: {name: query, in: query, description: Required. A stream selector., schema: {type: string}}
    Filter: {name: query, in: query, description: A stream selector. Defaults to all streams., schema: {type: string}}
    Match: {name: "match[]", in: query, description: "Stream selectors, combined with OR. Alias: `match`.",
      schema: {$ref: "#/components/schemas/Strings"}}
    Start: {name: start, in: query, description: "Defaults to `since` before `end` or now, whichever is earlier.",
      schema: {$ref: "#/components/schemas/Time"}}
    End: {name: end, in: query, description: Exclusive for log entries. Defaults to now., schema: {$ref: "#/components/schemas/Time"}}
    Since: {name: since, in: query, description: A Prometheus duration. Ignored if `start` is set., schema: {type: string, default: 1h}}
    Step: {name: step, in: query, description: "Defaults to 1/250 of the range in whole seconds, at least 1. `query_range` rounds one above a minute down to whole minutes.",
      schema: {$ref: "#/components/schemas/Duration"}}
    Baseline: {name: baseline, in: query, description: "The log query to compare with. Defaults to `query`.", schema: {type: string}}
    BaselineStart:
      name: baseline_start
      in: query
      description: >-
        The start of the baseline. If only one bound is given, the baseline is as long as the selection. If neither is, it has the
        selection's range if `baseline` is set, and otherwise ends where the selection starts.
      schema: {$ref: "#/components/schemas/Time"}
    BaselineEnd: {name: baseline_end, in: query, description: The exclusive end of the baseline., schema: {$ref: "#/components/schemas/Time"}}
    BaselineOffset: {name: baseline_offset, in: query, schema: {$ref: "#/components/schemas/Duration"},
      description: "Compares with the selection's range this much earlier. Excludes `baseline_start` and `baseline_end`."}
    Interval: {name: interval, in: query, description: The minimum time between the entries returned.,
      schema: {$ref: "#/components/schemas/Duration"}}
    Limit: {name: limit, in: query, description: The maximum number of log entries., schema: {type: integer, minimum: 1, default: 100}}
    Direction: {name: direction, in: query, schema: {type: string, enum: [backward, forward], default: backward}}
    Explain: {name: explain, in: query, description: Adds the executed plan to a JSON response as `data.stats.explain`. Not in Loki.,
      schema: {type: boolean, default: false}}
    Regexp: {name: regexp, in: query, description: Appended to the query as a `|~` line filter., schema: {type: string}}
    DelayFor: {name: delay_for, in: query, description: Seconds to wait for late entries., schema: {type: integer, minimum: 0, maximum: 5}}
    LineLimit: {name: line_limit, in: query, description: The number of entries to sample.,
      schema: {type: integer, minimum: 1, default: 100}}
    FieldLimit: {name: limit, in: query, description: "Maximum results. Alias: `field_limit`.",
      schema: {type: integer, minimum: 1, maximum: 20000, default: 1000}}
    VolumeLimit: {name: limit, in: query, description: Maximum series. Defaults to `volume_max_series`.,
      schema: {type: integer, minimum: 0}}
    TargetLabels: {name: targetLabels, in: query, description: Up to 100 comma-separated labels to group by. Defaults to the selector's.,
      schema: {type: string}}
    AggregateBy: {name: aggregateBy, in: query, description: "`labels` groups by label name.",
      schema: {enum: [series, labels], default: series}}
    QueryTags: {name: X-Query-Tags, in: header, description: "`name=value,…`, shown in logs and active queries.", schema: {type: string}}
    EncodingFlags:
      name: X-Loki-Response-Encoding-Flags
      in: header
      description: "`categorize-labels` returns structured metadata and parsed labels with each entry instead of as stream labels."
      schema: {type: string}
    QueryLimits:
      name: X-Loki-Query-Limits
      in: header
      description: >-
        A JSON object that tightens the tenant's limits. Ignored unless `querier.per_request_limits_enabled` is set. Its keys are the
        durations `maxQueryLength`, `maxQueryInterval`, `maxQueryLookback` and `maxQueryTime`, the integers `maxEntriesLimitPerQuery`
        and `minimumLabelsNumber`, and the list `requiredLabels`.
      schema: {type: string}
    Import:
      name: X-Skald-Import
      in: header
      description: Bypasses the tenant's age and rate limits. With `auth.file`, this requires the `import` permission.
        `true` also states that the entries are old logs, of which nobody is notified. With `live`, they may be news.
      schema: {type: string, enum: ["true", "live"]}
    StaticLabels: {name: labels, in: query, description: 'Labels for every entry, such as `{app="api"}`.', schema: {type: string}}
    LabelFields: {name: label_fields, in: query, description: "Comma-separated fields to use as labels. Alias: `_stream_fields`.",
      schema: {type: string}}
    TimeField:
      name: time_field
      in: query
      description: >-
        The dotted path of the timestamp field, which holds ISO 8601 or Unix time in s, ms, µs or ns. Documents without a readable one
        are timestamped on arrival. Without this parameter, `timereported` is read too. Alias: `_time_field`.
      schema: {type: string, default: "@timestamp"}
    Name: {name: name, in: path, required: true, schema: {type: string}}
    Namespace: {name: namespace, in: path, required: true, description: Encode a slash as `%2F` or `%252F`., schema: {type: string}}
    Group: {name: group, in: path, required: true, description: Encoded like the namespace., schema: {type: string}}
    SearchName: {name: name, in: query, required: true, schema: {type: string}}
    IfMatch: {name: If-Match, in: header, description: Fails with 412 unless the subject has this version., schema: {type: string}}
    IfNoneMatch: {name: If-None-Match, in: header, description: Fails with 412 if the subject exists., schema: {const: "*"}}
    RuleLabels: {name: labels, in: query, description: "Selects rules with any of these labels: `name:value,…`.", schema: {type: string}}
    DeleteStart: {name: start, in: query, description: "Required. Inclusive, as RFC 3339 or 10-digit Unix seconds.", schema: {type: string}}
    DeleteEnd: {name: end, in: query, description: Inclusive. Defaults to now and must not be in the future., schema: {type: string}}
    MaxInterval: {name: max_interval, in: query, description: A Go duration. Validated as in Loki but has no effect.,
      schema: {type: string}}
    Wait: {name: wait, in: query, description: "If false, respond before the commit.", schema: {type: boolean, default: true}}

  requestBodies:
    Form:
      description: The operation's query parameters as a form of at most 10 MiB.
      content: {application/x-www-form-urlencoded: {schema: {type: object, additionalProperties: true}}}
    LegacyPush:
      required: true
      content:
        application/json: {schema: {type: object, properties: {streams: {type: array, items: {$ref: "#/components/schemas/LegacyStream"}}}}}
        application/x-protobuf: {}
    Documents:
      required: true
      description: Newline-delimited input, regardless of `Content-Type`. `Content-Encoding` may be `gzip`, `deflate` or `zstd`.
      content: {application/x-ndjson: {schema: {type: string}}, text/plain: {schema: {type: string}}}
    RuleGroup:
      required: true
      description: One rule group of at most 10 MiB, without an enclosing `groups` key.
      content: {application/yaml: {schema: {$ref: "#/components/schemas/RuleGroup"}}}

  responses:
    Error:
      description: >-
        An error message. 400: invalid request or limit exceeded. 401: missing or invalid credentials, or missing tenant.
        403: forbidden. 404: not found. 405: method not allowed. 413: body too large. 422: push without streams.
        429: rate limit or backpressure. 499: query canceled. 500: internal error. 503: unavailable. 504: query timeout.
      headers: {Retry-After: {description: Seconds to wait. Sent with 429 and 503., schema: {type: integer, minimum: 1}}}
      content: {text/plain: {schema: {type: string}}}
    Done: {description: Success.}
    Text: {description: Plain text., content: {text/plain: {schema: {type: string}}}}
    Yaml: {description: A YAML document., content: {text/yaml: {schema: {type: object}}}}
    QueryResult:
      description: The result as JSON, or as Parquet (`timestamp`, `labels`, and `line` or `value`) if `Accept` names that type.
      content: {application/json: {schema: {$ref: "#/components/schemas/QueryResult"}}, application/vnd.apache.parquet: {}}
    Volume: {description: "Bytes per series, largest first.",
      content: {application/json: {schema: {$ref: "#/components/schemas/QueryResult"}}}}
    Entries:
      description: The entries. An error after the headers aborts the connection, so a response that ends normally is complete.
      headers:
        X-Next-Cursor: {description: The `cursor` of the next page. Sent if more entries may follow., schema: {type: string}}
        X-Skald-Warning: {description: Names a period in the range whose entries may be lost., schema: {type: string}}
      content:
        application/x-ndjson: {schema: {$ref: "#/components/schemas/Entry"}}
        text/plain: {schema: {type: string, description: The log lines only.}}
        text/csv: {schema: {type: string, description: "The columns `timestamp`, `labels`, `metadata` and `line`."}}
        application/vnd.apache.parquet: {}
    Formatted:
      description: The formatted query.
      content: {application/json: {schema: {type: object, properties: {status: {const: success}, data: {type: string}}}}}
    InvalidQuery:
      description: The query does not parse (JSON), or the request is malformed (text).
      content: {application/json: {schema: {type: object, properties: {status: {const: invalid-query}, error: {type: string}}}},
        text/plain: {}}
    Labels:
      description: Label names or values. `data` is omitted if there are none.
      content:
        application/json: {schema: {type: object, properties: {status: {const: success}, data: {$ref: "#/components/schemas/Strings"},
          warnings: {$ref: "#/components/schemas/Strings"}}}}
    Series:
      description: The label sets of the matching streams.
      content:
        application/json:
          schema: {type: object, properties: {status: {const: success}, data: {type: array, items: {$ref: "#/components/schemas/Labels"}},
            warnings: {$ref: "#/components/schemas/Strings"}}}
    Patterns:
      description: Line patterns and their frequency.
      content:
        application/json:
          schema: {type: object, properties: {status: {const: success}, data: {type: array, items: {$ref: "#/components/schemas/Pattern"}}}}
    Translation:
      description: The LogQL for a search.
      content:
        application/json:
          schema:
            type: object
            properties:
              query: {type: string}
              is_logql: {type: boolean, description: Whether the text already was LogQL.}
              selector: {type: [string, "null"], description: The stream selector of a log query.}
              alternative: {type: string, description: Another search that the text may be meant as.}
              warnings: {$ref: "#/components/schemas/Strings"}
              terms:
                type: array
                description: The parts of a search that an entry must all satisfy.
                items: {type: object, properties: {text: {type: string}, meaning: {type: string}, name: {type: string},
                  values: {type: array, items: {type: string}}}}
    Records:
      description: The records, newest first.
      content:
        application/json:
          schema:
            type: object
            properties:
              records:
                type: array
                items: {type: object, properties: {stream: {type: object}, values: {type: array, items: {type: array, items: {type: string}}},
                  level: {type: string}, rank: {type: [integer, "null"]}, message: {type: string}, fields: {type: object},
                  exceptions: {type: array, items: {type: object}}, signature: {type: [string, "null"]}}}
              warnings: {type: array, items: {type: string}}
    Explanation:
      description: Why a search finds nothing.
      content:
        application/json:
          schema:
            type: object
            properties:
              reasons:
                type: array
                items: {type: object, properties: {kind: {enum: [outside_range, empty_range, no_logs, term, spelling]}, message: {type: string},
                  search: {type: string, description: A search that finds lines.}, time: {type: string, format: date-time}}}
              is_complete: {type: boolean}
    Comparison:
      description: The differences, most important first. There are none unless `status` is `compared`.
      content:
        application/json:
          schema:
            type: object
            properties:
              status: {enum: [compared, empty_selection, empty_baseline]}
              selection: {$ref: "#/components/schemas/ComparedSide"}
              baseline: {$ref: "#/components/schemas/ComparedSide"}
              patterns:
                type: array
                items:
                  allOf: [{$ref: "#/components/schemas/Difference"}]
                  properties:
                    pattern: {type: string}
                    level: {type: string}
                    expected_lines: {type: number, description: The selection's lines if nothing had changed.}
                    settings: {type: array, items: {type: object, properties: {name: {type: string}, value: {type: string}, baseline_value: {type: string}}}}
                    labels: {type: array, items: {type: object, properties: {name: {type: string}, value: {type: string}}}}
                    examples: {type: array, items: {type: object, properties: {timestamp: {type: string}, line: {type: string}}}}
              fields:
                type: array
                items:
                  allOf: [{$ref: "#/components/schemas/Difference"}]
                  properties: {name: {type: string}, operator: {enum: ["=", ">", "<"]}, value: {type: string}, estimated: {type: boolean}}
              omitted_patterns: {type: integer}
              omitted_fields: {type: integer}
              warnings: {$ref: "#/components/schemas/Strings"}
    RunList:
      description: The runs, most recently active first.
      content:
        application/json:
          schema:
            type: object
            properties:
              keys: {type: array, items: {type: string}}
              total_runs: {type: integer}
              runs: {type: array, items: {$ref: "#/components/schemas/Run"}}
              warnings: {type: array, items: {type: string}}
    RunSummary:
      description: The totals of all runs, and of each group. Suspect nodes come first, then the groups that lost the most.
      content:
        application/json:
          schema:
            type: object
            properties:
              group_by: {enum: [node, owner, category]}
              totals: {$ref: "#/components/schemas/RunTotals"}
              groups:
                type: array
                items:
                  allOf:
                    - {$ref: "#/components/schemas/RunTotals"}
                    - type: object
                      properties:
                        name: {type: string}
                        suspicion: {type: [object, "null"], properties: {is_suspect: {type: boolean}, failures: {type: integer},
                          expected: {type: number}, sources: {type: integer}, chance: {type: number}}}
              warnings: {type: array, items: {type: string}}
    RunReport:
      description: A run, what went wrong in it, and its ranks.
      content:
        application/json:
          schema:
            allOf:
              - {$ref: "#/components/schemas/Run"}
              - type: object
                properties:
                  findings:
                    type: array
                    items:
                      type: object
                      properties: {kind: {enum: [error, unexplained, killed, silent, nan, follow_up]}, worker: {type: string},
                        time: {type: string, format: date-time}, message: {type: string}, text: {type: string}, recovered: {type: boolean},
                        confidence: {enum: [high, medium, low]}}
                  workers:
                    type: array
                    items:
                      type: object
                      properties: {name: {type: string}, host: {type: string}, state: {type: [string, "null"]},
                        step: {type: [integer, "null"]}, last: {type: [string, "null"], format: date-time}, lines: {type: integer},
                        errors: {type: integer}, query: {type: string}, others_query: {type: string}}
                  tasks:
                    type: array
                    items:
                      type: object
                      properties: {name: {type: string}, cause: {type: string}, query: {type: string},
                        tries: {type: array, items: {type: object, properties: {number: {type: integer}, status: {type: string},
                          reason: {type: string}, first: {type: string, format: date-time}, last: {type: string, format: date-time}}}}}
                  warnings: {type: array, items: {type: string}}
    ErrorReport:
      description: The kinds of error, first the new and then the most frequent.
      content: {application/json: {schema: {type: object, properties: {errors: {type: integer}, total_kinds: {type: integer}, is_sampled: {type: boolean},
        warnings: {$ref: "#/components/schemas/Strings"}, kinds: {type: array, items: {type: object, properties: {signature: {type: string},
          service: {type: string}, message: {type: string}, exceptions: {$ref: "#/components/schemas/Strings"}, example: {type: string},
          count: {type: integer}, is_sampled: {type: boolean}, first: {type: string}, last: {type: string}, histogram: {type: array},
          is_new: {type: [boolean, "null"]}, search: {type: string}, exact_term: {type: string}}}}}}}}
    PatternReport:
      description: The patterns, most frequent first.
      content:
        application/json:
          schema:
            type: object
            properties:
              lines: {type: integer}
              bytes: {type: integer}
              total_patterns: {type: integer, description: Includes the patterns beyond `limit`.}
              step_seconds: {type: number}
              warnings: {$ref: "#/components/schemas/Strings"}
              patterns:
                type: array
                items:
                  type: object
                  properties:
                    pattern: {type: string}
                    query: {type: string, description: Returns exactly the counted lines.}
                    level: {type: string}
                    services: {type: array, items: {type: string}, description: Up to three services with the most lines.}
                    lines: {type: integer}
                    bytes: {type: integer}
                    first: {type: string, format: date-time}
                    last: {type: string, format: date-time}
                    examples: {type: array, items: {type: object, properties: {timestamp: {type: string}, line: {type: string}}}}
                    histogram: {type: array, description: "`[Unix seconds, lines]` for each non-empty step.",
                      items: {type: array, items: {type: number}}}
    CostReport:
      description: The groups, most stored bytes first, and the patterns and savings of one of them.
      content:
        application/json:
          schema:
            $ref: "#/components/schemas/Cost"
            properties:
              by: {type: string}
              total_groups: {type: integer}
              groups: {type: array, items: {$ref: "#/components/schemas/Cost", properties: {value: {type: string}, query: {type: string}}}}
              warnings: {$ref: "#/components/schemas/Strings"}
              detail:
                $ref: "#/components/schemas/Cost"
                type: [object, "null"]
                properties:
                  value: {type: string}
                  query: {type: string}
                  total_patterns: {type: integer}
                  savings: {$ref: "#/components/schemas/Savings"}
                  patterns: {type: array, items: {$ref: "#/components/schemas/Cost", properties: {pattern: {type: string},
                    query: {type: string}, level: {type: string}, savings: {$ref: "#/components/schemas/Savings"}}}}
    IndexStats: {description: Totals for the matching streams.,
      content: {application/json: {schema: {$ref: "#/components/schemas/IndexStats"}}}}
    Shards:
      description: A single shard that covers all streams.
      content:
        application/json:
          schema:
            type: object
            properties: {shards: {type: array, items: {$ref: "#/components/schemas/Shard"}}, statistics: {type: object}}
    DetectedLabels:
      description: The labels, or an empty object.
      content:
        application/json:
          schema: {type: object, properties: {detectedLabels: {type: array, items: {$ref: "#/components/schemas/DetectedLabel"}}}}
    DetectedFields:
      description: The fields, or an empty object.
      content:
        application/json:
          schema:
            type: object
            properties: {fields: {type: array, items: {$ref: "#/components/schemas/DetectedField"}}, limit: {type: integer}}
    FieldValues:
      description: The values, or an empty object.
      content:
        application/json: {schema: {type: object, properties: {values: {$ref: "#/components/schemas/Strings"}, limit: {type: integer}}}}
    FieldColumns:
      description: For each field, the fraction of stored entries in blocks that have its column.
      content:
        application/json:
          schema: {type: object, properties: {fields: {type: object, additionalProperties: {type: number, minimum: 0, maximum: 1}}}}
    ActiveQueries:
      description: The running queries, oldest first.
      content:
        application/json: {schema: {type: object, properties: {queries: {type: array, items: {$ref: "#/components/schemas/ActiveQuery"}}}}}
    SavedSearches:
      description: "`searches`, each with `name`, `query`, `from`, `to`, `view`, `author`, `saved_at` and `version`."
      content: {application/json: {schema: {type: object}}}
    Rejections:
      description: One item for each tenant and reason, newest first. Empty for a caller that is limited by selectors.
      content:
        application/json:
          schema:
            type: object
            properties:
              unknown_distributors: {type: integer, description: The number of distributors that did not answer.}
              rejections:
                type: array
                items:
                  type: object
                  properties: {tenant: {type: string}, reason: {type: string}, pushes: {type: integer}, example: {type: string},
                    lines: {type: [integer, "null"]}, setting: {type: [string, "null"]}, sender: {type: string},
                    first: {type: string, format: date-time}, last: {type: string, format: date-time}}
    Health:
      description: One sentence, and the findings with the root cause first. There are none if Skald is healthy.
      content:
        application/json:
          schema:
            type: object
            properties:
              summary: {type: string}
              findings:
                type: array
                items:
                  type: object
                  properties: {fault: {type: string}, what: {type: string}, members: {$ref: "#/components/schemas/Strings"},
                    tenant: {type: [string, "null"]}, since: {type: [string, "null"], format: date-time}, effect: {type: string},
                    action: {type: string}}
    LegacyStreams:
      description: The matching entries.
      content:
        application/json:
          schema:
            type: object
            properties: {streams: {type: array, items: {$ref: "#/components/schemas/LegacyStream"}},
              stats: {$ref: "#/components/schemas/QueryStats"}}
    LegacyLabels:
      description: Label names or values, or an empty object.
      content: {application/json: {schema: {type: object, properties: {values: {$ref: "#/components/schemas/Strings"}}}}}
    PushRejected:
      description: >-
        The error message. If the push was stored in part and `Accept` names the report's media type, a report of what was not stored.
        The status is 429 if any stream was throttled.
      content:
        text/plain: {}
        application/vnd.skald.push-report+json:
          schema:
            type: object
            required: [message, invalid_entries, invalid_bytes, throttled_streams]
            properties:
              message: {type: string}
              invalid_entries: {type: integer, description: "Entries that will never be accepted, outside of the throttled streams."}
              invalid_bytes: {type: integer, description: The size of their lines and structured metadata.}
              throttled_streams: {type: array, items: {type: integer}, description: Indexes of the request's streams to send again later.}
    Bulk:
      description: "One item per action, in order. Its status is 201 if the document is stored, 400 if it is invalid, and 429 if throttled."
      content:
        application/json:
          schema:
            type: object
            properties: {took: {type: integer}, errors: {type: boolean},
              items: {type: array, items: {type: object, additionalProperties: {$ref: "#/components/schemas/BulkItem"}}}}
    ElasticsearchError:
      description: An error in Elasticsearch's format, or text if authentication fails.
      content:
        application/json: {schema: {type: object, properties: {error: {type: object}, status: {type: integer}}}}
        text/plain: {}
    ElasticsearchInfo:
      description: A fixed Elasticsearch 8.9.0 banner.
      content:
        application/json:
          schema:
            type: object
            properties: {cluster_name: {type: string}, tagline: {type: string}, version: {$ref: "#/components/schemas/Labels"}}
    DeleteAccepted:
      description: The request is stored. Queries no longer return the matching entries.
      headers: {X-Delete-Request-ID: {description: "The ID of the new request. Under a label policy, there can be several, separated by commas.", schema: {type: string}}}
    RuleGroups:
      description: Rule groups by namespace. The status is 404 if there are none.
      content:
        application/yaml: {schema: {type: object, additionalProperties: {type: array, items: {$ref: "#/components/schemas/RuleGroup"}}}}
    RuleGroup: {description: The rule group., content: {application/yaml: {schema: {$ref: "#/components/schemas/RuleGroup"}}}}
    RulerStatus: {description: A Prometheus API envelope.,
      content: {application/json: {schema: {$ref: "#/components/schemas/RulerResponse"}}}}
    LogLevel:
      description: A message. `status` is set only for `POST`.
      content: {application/json: {schema: {type: object, properties: {message: {type: string}, status: {enum: [success, failed]}}}}}
    Ring:
      description: The ring members as HTML, or as JSON if `Accept` names it.
      content: {application/json: {schema: {$ref: "#/components/schemas/Ring"}}, text/html: {}}
    DeleteRequests:
      description: The requests, oldest first.
      content: {application/json: {schema: {type: array, items: {$ref: "#/components/schemas/DeleteRequest"}}}}
    Generation:
      description: A counter that grows with every change.
      content: {application/json: {schema: {type: string}}}
    DrilldownLimits:
      description: The limits listed in `tenant_limits_allow_publish`.
      content: {application/json: {schema: {$ref: "#/components/schemas/DrilldownLimits"}}}
    BuildInfo:
      description: The build.
      content: {application/json: {schema: {$ref: "#/components/schemas/BuildInfo"}}}
    Members:
      description: HTML, or JSON if `Accept` names it.
      content: {application/json: {schema: {$ref: "#/components/schemas/Members"}}, text/html: {}}
    CompactorStatus:
      description: The tables of one compactor.
      content: {application/json: {schema: {$ref: "#/components/schemas/CompactorStatus"}}}

  schemas:
    Run:
      type: object
      properties: {id: {type: string}, by: {type: string}, service: {type: string},
        status: {enum: [waiting, running, retrying, succeeded, failed, diverged, stalled, lost, cancelled, stopped, unknown]}, cause: {type: string},
        platform: {type: object, properties: {name: {type: string}, id: {type: string}, reason: {type: string}, message: {type: string},
          state: {enum: [waiting, running, retrying, ended, cancelled, succeeded, failed]}, exit_code: {type: [integer, "null"]}, restarts: {type: integer},
          needs_action: {type: boolean}, schedule: {type: string}}},
        command_id: {type: string}, total_executions: {type: integer},
        executions: {type: array, items: {type: object, properties: {id: {type: string}, name: {type: string}, job: {type: string},
          command_id: {type: string}, attempt: {type: integer}, status: {type: string}, cause: {type: string}, category: {type: [string, "null"]},
          exit_code: {type: [integer, "null"]}, is_retried: {type: boolean}, first: {type: string, format: date-time},
          last: {type: string, format: date-time}, query: {type: string}}}},
        task: {type: string}, aliases: {$ref: "#/components/schemas/Strings"}, links: {$ref: "#/components/schemas/Labels"},
        category: {enum: [out_of_memory, hardware, network, code, data, time_limit, preempted, unknown, null]}, signature: {type: string},
        confidence: {enum: [high, medium, low, null]}, node: {type: string}, nodes: {$ref: "#/components/schemas/Strings"},
        verdict: {enum: [retry, retry_elsewhere, fix_first, unknown, null]}, advice: {type: string}, link: {type: string},
        seen: {type: object, properties: {times: {type: integer}, first: {type: string, format: date-time}}},
        progress: {type: object, properties: {position: {type: string}, fraction: {type: [number, "null"]}, seconds_left: {type: [number, "null"]}}},
        duration_seconds: {type: [number, "null"]}, loss: {type: [number, "null"]}, settings: {$ref: "#/components/schemas/Labels"},
        files: {$ref: "#/components/schemas/Strings"},
        first: {type: string, format: date-time}, last: {type: string, format: date-time}, lines: {type: integer},
        errors: {type: integer}, restarts: {type: integer}, ranks: {type: integer}, query: {type: string}, context_query: {type: string},
        owner: {type: string}, account: {type: string}, job_name: {type: string}, job_state: {type: [string, "null"]}, gpus: {type: integer},
        gpu_hours: {type: number}, lost_gpu_hours: {type: number}, hung_gpu_hours: {type: number},
        failed_nodes: {$ref: "#/components/schemas/Strings"}}
    RunTotals:
      type: object
      properties: {runs: {type: integer}, failed: {type: integer}, hung: {type: integer}, unmetered: {type: integer},
        gpu_hours: {type: number}, lost_gpu_hours: {type: number}, hung_gpu_hours: {type: number}}
    ComparedSide:
      type: object
      properties:
        query: {type: string}
        ranges: {type: array, items: {type: object, properties: {start: {type: string}, end: {type: string}}}}
        seconds: {type: number}
        lines: {type: integer}
        sampled_lines: {type: integer, description: The lines in which metadata and fields were counted.}
    Difference:
      type: object
      properties:
        change: {enum: [new, began, more, less, gone, changed]}
        lines: {type: integer}
        baseline_lines: {type: integer}
        query: {type: string, description: "Returns the selection's lines from `start` to `end`, or the baseline's if they are gone."}
        start: {type: string, format: date-time}
        end: {type: string, format: date-time}
        baseline_query: {type: string, description: Returns the baseline's lines in the baseline's ranges.}
    Cost: {properties: {lines: {type: integer}, raw_bytes: {type: integer}, stored_bytes: {type: integer}, estimated_bytes: {type: integer}}}
    Savings: {type: array, items: {type: object, properties: {action: {enum: [drop, sampling, retention]}, description: {type: string},
      saved_bytes: {type: integer}, snippet: {type: string}, cautions: {$ref: "#/components/schemas/Strings"}}}}
    Time: {type: string, description: "RFC 3339, Unix seconds (up to 10 digits, or with a fraction), or Unix nanoseconds."}
    Duration: {type: string, description: "Seconds, optionally with a fraction, or a Prometheus duration such as `1h30m`."}
    DateTime: {type: string, format: date-time}
    Nanoseconds: {type: string, pattern: "^-?[0-9]+$", description: Unix time in nanoseconds.}
    Strings: {type: array, items: {type: string}}
    Labels: {type: object, additionalProperties: {type: string}}
    PushRequest:
      type: object
      properties:
        streams:
          type: array
          items:
            type: object
            properties:
              stream: {$ref: "#/components/schemas/Labels"}
              values:
                type: array
                description: Each entry is a timestamp, a line and optional structured metadata.
                items: {type: array, minItems: 2,
                  prefixItems: [{$ref: "#/components/schemas/Nanoseconds"}, {type: string}, {$ref: "#/components/schemas/Labels"}]}
    Stream:
      type: object
      required: [stream, values]
      properties:
        stream: {$ref: "#/components/schemas/Labels"}
        values:
          type: array
          description: Each entry is a timestamp and a line. With `categorize-labels`, `structuredMetadata` and `parsed` follow in an object.
          items:
            type: array
            prefixItems: [{$ref: "#/components/schemas/Nanoseconds"}, {type: string},
              {type: object, additionalProperties: {$ref: "#/components/schemas/Labels"}}]
    LegacyStream:
      type: object
      properties:
        labels: {type: string, examples: ['{app="api"}']}
        entries: {type: array, items: {type: object, properties: {ts: {$ref: "#/components/schemas/DateTime"}, line: {type: string}}}}
    Sample: {type: array, description: Unix seconds and a value., prefixItems: [{type: number}, {type: string}], minItems: 2, maxItems: 2}
    QueryResult:
      type: object
      required: [status, data]
      properties:
        status: {const: success}
        warnings: {$ref: "#/components/schemas/Strings"}
        data:
          type: object
          required: [resultType, result, stats]
          properties: {encodingFlags: {$ref: "#/components/schemas/Strings"}, stats: {$ref: "#/components/schemas/QueryStats"}}
          oneOf:
            - properties: {resultType: {const: streams}, result: {type: array, items: {$ref: "#/components/schemas/Stream"}}}
            - properties: {resultType: {const: matrix}, result: {type: array, items: {$ref: "#/components/schemas/MatrixSeries"}}}
            - properties: {resultType: {const: vector}, result: {type: array, items: {$ref: "#/components/schemas/VectorSeries"}}}
            - properties:
                resultType: {const: scalar}
                result: {type: array, description: Unix milliseconds and a value., prefixItems: [{type: integer}, {type: string}]}
    MatrixSeries:
      type: object
      properties: {metric: {$ref: "#/components/schemas/Labels"}, values: {type: array, items: {$ref: "#/components/schemas/Sample"}}}
    VectorSeries: {type: object, properties: {metric: {$ref: "#/components/schemas/Labels"}, value: {$ref: "#/components/schemas/Sample"}}}
    QueryStats:
      type: object
      description: Execution statistics in Loki's layout. Counters that do not apply to Skald are 0.
      properties: {summary: {type: object, additionalProperties: {type: number}}, querier: {type: object}, ingester: {type: object},
        cache: {type: object, description: "`chunk` is the page caches, `index` the section cache, and `result` the results cache."},
        index: {type: object}, explain: {$ref: "#/components/schemas/QueryPlan"}}
    QueryPlan:
      type: object
      description: The executed plan, in execution order. Present only with `explain=true`.
      required: [steps, rejections]
      properties:
        steps:
          type: array
          items:
            type: object
            properties:
              step: {$ref: "#/components/schemas/PlanStep"}
              blocks: {type: integer, description: "Blocks that the step ran on. For `delta_log`, the blocks that remain."}
              pages: {type: integer, description: "Line pages that an index left as candidates, or that `lines` decompressed."}
              rows: {type: integer, description: "Rows that the step produced. For `deduplication`, the duplicates."}
              bytes: {type: integer, description: "Bytes read from blocks, as stored, or line bytes scanned in ingesters."}
              seconds: {type: number, description: Summed over concurrent tasks.}
        rejections:
          type: array
          description: Cheaper steps that were not used.
          maxItems: 32
          items:
            type: object
            properties: {step: {$ref: "#/components/schemas/PlanStep"}, reason: {type: string}, blocks: {type: integer}}
    PlanStep:
      type: string
      description: Later versions may add steps.
      examples: [ingester, delta_log, day_index, results_cache, deduplication, rollup, stream_index, id_filter, term_index, number_filter, column_filter, templates, columns, lines]
    Entry:
      type: object
      description: One line of the response. `metadata` is structured metadata; `parsed` holds the labels that the query extracted.
      required: [timestamp, labels, line]
      properties: {timestamp: {$ref: "#/components/schemas/DateTime"}, labels: {$ref: "#/components/schemas/Labels"}, line: {type: string},
        metadata: {$ref: "#/components/schemas/Labels"}, parsed: {$ref: "#/components/schemas/Labels"}}
    TailFrame:
      type: object
      required: [streams]
      properties:
        streams: {type: array, items: {$ref: "#/components/schemas/Stream"}}
        encodingFlags: {$ref: "#/components/schemas/Strings"}
        dropped_entries:
          type: array
          items: {type: object,
            properties: {timestamp: {$ref: "#/components/schemas/Nanoseconds"}, labels: {$ref: "#/components/schemas/Labels"}}}
    Pattern:
      type: object
      properties:
        pattern: {type: string}
        level: {type: string}
        samples: {type: array,
          items: {type: array, description: Unix seconds and a count., prefixItems: [{type: integer}, {type: integer}]}}
    IndexStats:
      type: object
      properties: {streams: {type: integer}, chunks: {type: integer}, bytes: {type: integer}, entries: {type: integer}}
    Shard:
      type: object
      properties: {bounds: {type: object, properties: {min: {type: integer}, max: {type: integer}}},
        stats: {$ref: "#/components/schemas/IndexStats"}}
    DetectedLabel: {type: object, properties: {label: {type: string}, cardinality: {type: integer}}}
    DetectedField:
      type: object
      properties:
        label: {type: string}
        type: {enum: [string, int, float, boolean, duration, bytes]}
        cardinality: {type: integer}
        parsers: {type: [array, "null"], items: {type: string}, description: Null for structured metadata.}
        jsonPath: {$ref: "#/components/schemas/Strings"}
    ActiveQuery:
      type: object
      properties:
        id: {type: string}
        route: {type: string, description: "The path without the prefix of its API, such as `query_range`."}
        tenant: {type: string}
        query: {type: string, description: "Truncated to 2,000 characters."}
        tags: {type: string}
        start: {$ref: "#/components/schemas/DateTime"}
        end: {$ref: "#/components/schemas/DateTime"}
        began: {$ref: "#/components/schemas/DateTime"}
        seconds: {type: number, description: The elapsed time.}
        entries: {type: integer, description: The number of entries streamed so far.}
    BulkItem:
      type: object
      properties: {_index: {type: string}, status: {type: integer},
        error: {type: object, properties: {type: {type: string}, reason: {type: string}}}}
    DeleteRequest:
      type: object
      description: Times are Unix seconds. `warning` is set if the archive may still hold matching entries.
      required: [request_id, query, start_time, end_time, created_at, status]
      properties: {request_id: {type: string}, query: {type: string}, start_time: {type: number}, end_time: {type: number},
        created_at: {type: number}, status: {type: string, pattern: "^(received|[0-9]+% Complete|processed)$"}, warning: {type: string}}
    RuleGroup:
      type: object
      required: [name, rules]
      properties: {name: {type: string}, interval: {type: string}, query_offset: {type: string}, limit: {type: integer},
        labels: {$ref: "#/components/schemas/Labels"}, rules: {type: array, items: {$ref: "#/components/schemas/Rule"}}}
    Rule:
      type: object
      description: Exactly one of `alert` and `record` must be set. `expr` is a LogQL metric query.
      required: [expr]
      properties: {alert: {type: string}, record: {type: string}, expr: {type: string}, for: {type: string},
        keep_firing_for: {type: string}, labels: {$ref: "#/components/schemas/Labels"}, annotations: {$ref: "#/components/schemas/Labels"}}
    RulerResponse:
      type: object
      properties:
        status: {enum: [success, error]}
        errorType: {type: string}
        error: {type: string}
        data:
          type: [object, "null"]
          description: Holds `groups` when listing rules and `alerts` when listing alerts. Null otherwise.
          properties: {groups: {type: array, items: {$ref: "#/components/schemas/RuleGroupState"}},
            alerts: {type: array, items: {$ref: "#/components/schemas/Alert"}}}
    RuleGroupState:
      type: object
      description: "`file` is the namespace. Durations are seconds."
      properties: {name: {type: string}, file: {type: string}, interval: {type: number}, queryOffset: {type: number},
        limit: {type: integer}, evaluationTime: {type: number}, lastEvaluation: {$ref: "#/components/schemas/DateTime"},
        lossWarnings: {$ref: "#/components/schemas/Strings"}, rules: {type: array, items: {$ref: "#/components/schemas/RuleState"}}}
    RuleState:
      type: object
      description: Durations are seconds. Only alerting rules have `state`, `duration`, `keepFiringFor`, `annotations` and `alerts`.
      properties: {type: {enum: [alerting, recording]}, name: {type: string}, query: {type: string},
        labels: {$ref: "#/components/schemas/Labels"}, health: {enum: [ok, err, unknown]}, lastError: {type: string},
        lastEvaluation: {$ref: "#/components/schemas/DateTime"}, evaluationTime: {type: number},
        state: {enum: [unknown, inactive, pending, firing]}, duration: {type: number}, keepFiringFor: {type: number},
        annotations: {$ref: "#/components/schemas/Labels"}, alerts: {type: array, items: {$ref: "#/components/schemas/Alert"}}}
    Alert:
      type: object
      properties: {state: {enum: [pending, firing]}, value: {type: string}, labels: {$ref: "#/components/schemas/Labels"},
        annotations: {$ref: "#/components/schemas/Labels"}, activeAt: {$ref: "#/components/schemas/DateTime"},
        keepFiringSince: {$ref: "#/components/schemas/DateTime"}}
    BuildInfo:
      type: object
      description: "`version` is the Loki API version, by which Grafana enables features. `skaldVersion` is Skald's own."
      properties: {version: {type: string}, skaldVersion: {type: string}, revision: {type: string}, branch: {type: string},
        buildUser: {type: string}, buildDate: {type: string}, goVersion: {type: string}}
    DrilldownLimits:
      type: object
      properties: {limits: {type: object}, pattern_ingester_enabled: {type: boolean}, version: {type: string}}
    Ring:
      type: object
      properties: {now: {$ref: "#/components/schemas/DateTime"}, shards: {type: array, items: {$ref: "#/components/schemas/RingMember"}}}
    RingMember:
      type: object
      description: "`timestamp` is the last heartbeat. `ownership` is the fraction of streams for which the member is the first replica."
      properties: {id: {type: string}, state: {type: string}, address: {type: string}, zone: {type: string}, read_only: {type: boolean},
        ownership: {type: number}, tokens: {type: array, items: {type: integer}}, timestamp: {$ref: "#/components/schemas/DateTime"},
        registered_timestamp: {$ref: "#/components/schemas/DateTime"}}
    Members:
      type: object
      properties: {now: {$ref: "#/components/schemas/DateTime"}, members: {type: array, items: {$ref: "#/components/schemas/Member"}}}
    Member:
      type: object
      properties: {name: {type: string}, state: {type: string}, alive: {type: boolean}, zone: {type: string}, grpc: {type: string},
        http: {type: string}, roles: {$ref: "#/components/schemas/Strings"}, tokens: {type: integer}, ownership: {type: number},
        last_heartbeat: {$ref: "#/components/schemas/DateTime"}}
    CompactorStatus:
      type: object
      properties: {now: {$ref: "#/components/schemas/DateTime"}, tables: {type: array, items: {$ref: "#/components/schemas/TableStatus"}}}
    TableStatus:
      type: object
      description: "`rewritten`, `rows_removed` and `files_removed` count from the start of the process."
      properties:
        tenant: {type: string}
        version: {type: integer, description: The latest table version.}
        blocks: {type: integer}
        blocks_flushed: {type: integer, description: Blocks not yet compacted.}
        bytes: {type: integer, description: The stored size of all blocks.}
        raw_bytes: {type: integer, description: The uncompressed size of all lines.}
        rows: {type: integer}
        oldest_entry: {type: [string, "null"], format: date-time}
        pending:
          type: object
          properties: {merges: {type: integer}, bytes: {type: integer}, removals: {type: integer}, delete_requests: {type: integer}}
        last_run: {type: [string, "null"], format: date-time}
        last_error: {type: [string, "null"]}
        rewritten: {type: object, properties: {bytes_read: {type: integer}, bytes_written: {type: integer}}}
        rows_removed: {type: integer}
        files_removed: {type: integer, description: Files that vacuum deleted.}
        files_waiting: {type: integer, description: Unreferenced files that vacuum will delete.}
        files_waiting_since: {type: [string, "null"], format: date-time}
        files_quarantined: {type: integer, description: Unreferenced blocks kept because they may hold entries missing from the table.}
