"""The workload: the `json` lines of workloads.py at 10 MB/s, from Kubernetes pods that come and go."""
import functools, json, math, random, time

S = 10**9
DAY = 86400 * S
RATE = 10**7
# The length of a compaction slice at this rate.
SLICE = 900 * S
PODS = 800
RARE_WORD, RARE_ID = "Xylophone", "7e57c0de5ca1ab1e0ddba11f00dfaced"


def is_task(pod):
    return pod % 16 == 1


def pod_ids(pod, at):
    """Returns the random parts of a pod's labels. A task lives for one slice, and a Deployment rolls out every three days."""
    return incarnation(pod, at // SLICE if is_task(pod) else (at + pod // 10 * 7 * SLICE) // (3 * DAY))


@functools.cache
def incarnation(pod, number):
    r = random.Random(number * PODS + pod)
    return f"{r.getrandbits(36):09x}-{r.getrandbits(20):05x}", f"{r.getrandbits(128):032x}"


def pod_labels(pod, at):
    """Returns the labels that the Helm chart's collector sends. Tasks also have a run label."""
    suffix, uid = pod_ids(pod, at)
    team = pod // 10
    app, namespace = f"{('api', 'feature', 'model', 'web')[team % 4]}-service-{team}", f"team-{team % 12}"
    if is_task(pod):
        app, namespace = f"{('etl', 'train')[team % 2]}-pipeline-{team % 20}", "ml-jobs"
    name = f"{app}-{suffix}"
    labels = {"app": app, "container": app, "filename": f"/var/log/pods/{namespace}_{name}_{uid}/{app}/0.log",
              "job": f"{namespace}/{name}", "namespace": namespace, "pod": name, "stream": "stdout"}
    return labels | {"run_id": suffix} if is_task(pod) else labels


@functools.cache
def templates():
    """Returns the text around the times and trace IDs of access log lines and of JSON lines, escaped for a JSON string."""
    r, access, service = random.Random(1), [], []
    for _ in range(400_000):
        bad, route, user, ms = r.random() < .01, r.randrange(30), r.randrange(50000), -40 * math.log(1 - r.random())
        route, status = f"/v1/models{route // 6}/search{route % 6}", 503 if bad else 200
        address = f"10.{user % 251}.{user // 251 % 241}.{user % 199}"
        access.append((f"{address} - - [",
                       rf'] \"GET {route} HTTP/1.1\" {status} {r.randrange(9000)} \"-\" \"python-requests/2.32\" {ms / 1000:.3f}'))
        service.append((rf'Z\",\"level\":\"{"error" if bad else "info"}\",\"logger\":\"serving.handler\",'
                        rf'\"msg\":\"{"Upstream Timeout" if bad else "request served"}\",\"trace_id\":\"',
                        rf'\",\"http\":{{\"method\":\"POST\",\"route\":\"{route}\",\"status\":{status}}},\"elapsed\":{ms:.2f},'
                        rf'\"user\":\"u{user}\",\"client\":\"{address}\",\"experiment_id\":\"exp_{r.randrange(9000)}\",'
                        rf'\"model\":\"ranker-v{user % 5}\",\"region\":\"eu-west-1\"}}'))
    return access, service


# The mean length of a line. One pod in five writes an access log.
LINE_BYTES = 296


def push(r, pods, start, length, rows):
    """Returns a push with `rows` lines from each of `pods`, spread over `length` ns."""
    access, service = templates()
    iso, common = (time.strftime(layout, time.gmtime(start // S)) for layout in ("%FT%T", "%d/%b/%Y:%T +0000"))
    streams, step, fraction, bits = [], length / rows, r.random, r.getrandbits
    for pod in pods:
        times = [start + int((row + fraction()) * step) for row in range(rows)]
        first = r.randrange(len(access) - rows)
        if pod % 5 == 0:
            values = [f'["{t}","{a}{common}{b}"]' for t, (a, b) in zip(times, access[first:first + rows])]
        else:
            values = [rf'["{t}","{{\"ts\":\"{iso}.{t[-9:-3]}{a}{bits(128):032x}{b}"]' for t, (a, b) in zip(map(str, times), service[first:first + rows])]
        streams.append(f'{{"stream":{json.dumps(pod_labels(pod, start))},"values":[{",".join(values)}]}}')
    return f'{{"streams":[{",".join(streams)}]}}'.encode()


def pushes_at_rate(start, seconds):
    """Yields ten pushes of 1 MB for each second."""
    r, rows = random.Random(start), round(RATE / PODS / LINE_BYTES)
    for second in range(seconds):
        for node in range(10):
            yield push(r, range(node * PODS // 10, (node + 1) * PODS // 10), start + second * S, S, rows)


def rare_push(at):
    """Returns a push with the only line that has the rare word and the rare trace ID."""
    line = json.dumps({"level": "info", "msg": RARE_WORD, "trace_id": RARE_ID})
    return json.dumps({"streams": [{"stream": pod_labels(2, at), "values": [[str(at), line]]}]}).encode()
