"""The handler in real processes."""

import os
import subprocess
import sys
import textwrap

import pytest

import skald


def start(code, options="", **environment):
    setup = f"import logging, skald; handler = skald.Handler({options}); logging.basicConfig(level='DEBUG', handlers=[handler])\n"
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    return subprocess.Popen([sys.executable, "-c", setup + textwrap.dedent(code)], env=os.environ | environment, text=True, **pipes)


def messages():
    return skald.Client().query(parser="json")["message"].to_pylist()


def test_records_the_run_the_rank_and_an_uncaught_exception(server):
    process = start("logging.info('step=1'); {}['seed']", SLURM_JOB_ID="7", SLURM_PROCID="0", RANK="3")
    assert "KeyError" in process.communicate()[1]
    assert skald.Client().diagnose("7").cause == "rank 3: KeyError: 'seed'"


def test_records_an_exception_once_after_reconfiguration(server):
    start("skald.Handler(); 1 / 0").communicate()
    assert len(skald.Client().query("ZeroDivisionError").to_pandas()) == 1


def test_honors_the_formatter_and_stack_info(server):
    code = "handler.setFormatter(logging.Formatter('%(funcName)s %(message)s'))\ndef load(): logging.error('x', stack_info=True)\nload()"
    start(code).communicate()
    table = skald.Client().query(parser="json")
    assert table["message"].to_pylist() == ["load x"]
    assert "in load" in table["stack"].to_pylist()[0]


def test_sends_nothing_that_the_formatter_removes(server):
    code = """
        class Redacting(logging.Formatter):
            def format(self, record):
                return super().format(record).replace("hunter2", "***")

        for formatter in Redacting(), Redacting('{"msg": "%(message)s"}'):
            handler.setFormatter(formatter)
            logging.error("hunter2")
            logging.error("failed", exc_info=ValueError("hunter2"))
            logging.error("failed", exc_info=ValueError("hunter2"), extra={"password": "hunter2"})
    """
    start(code).communicate()
    lines = skald.Client().query()["line"].to_pylist()
    assert len(lines) == 6 and all("***" in line and "hunter2" not in line for line in lines)


def test_shortens_a_large_field_of_any_type(server):
    start("logging.info('weights', extra={'values': list(range(99999))})").communicate()
    assert len(skald.Client().query("weights omitted").to_pandas()) == 1


def test_keeps_the_newest_records_through_an_outage(server):
    server.kill()
    code = """
        for n in range(1000):
            logging.info(n)
        print(handler.dropped, flush=True)
        input()
    """
    process = start(code, "buffer_bytes=50_000, exit_timeout=120")
    dropped = int(process.stdout.readline())
    server.start()
    assert f"dropped {dropped} log records" in process.communicate("\n")[1]
    assert messages()[-1] == 999 and len(messages()) == 1000 - dropped


def test_exits_although_the_server_stays_down(server):
    server.kill()
    process = start("logging.info('lost')", "exit_timeout=0.1")
    assert "dropped 1 log records" in process.communicate()[1] and process.returncode == 0


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_each_process_sends_its_own_records(server, tmp_path, method):
    (tmp_path / "train.py").write_text(textwrap.dedent(f"""
        import logging, multiprocessing, skald
        skald._handler.FLUSH_SECONDS = 120
        logging.basicConfig(level="INFO", handlers=[skald.Handler()])
        if __name__ == "__main__":
            logging.info("parent")
            for _ in range(3):
                multiprocessing.get_context("{method}").Process(target=logging.info, args=["child"]).start()
    """))
    subprocess.run([sys.executable, tmp_path / "train.py"], check=True)
    assert sorted(messages()) == ["child"] * 3 + ["parent"]


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_delivers_the_records_of_a_terminated_pool(server, tmp_path, method):
    (tmp_path / "train.py").write_text(textwrap.dedent(f"""
        import logging, multiprocessing, skald
        skald._handler.WORKER_WAIT_SECONDS = 120
        logging.basicConfig(level="INFO", handlers=[skald.Handler()])
        if __name__ == "__main__":
            with multiprocessing.get_context("{method}").Pool(2) as pool:
                pool.map(logging.info, "abcd")
    """))
    subprocess.run([sys.executable, tmp_path / "train.py"], check=True)
    assert sorted(messages()) == list("abcd")


def test_delivers_the_records_of_a_replaced_celery_worker(server, tmp_path):
    (tmp_path / "tasks.py").write_text(textwrap.dedent("""
        import logging, os, signal, celery, skald
        skald._handler.FLUSH_SECONDS = 120
        skald._handler.WORKER_WAIT_SECONDS = skald._handler.WORKER_WAIT_SHARE = 0
        log = logging.getLogger("job")
        log.addHandler(skald.Handler())
        app = celery.Celery(broker="memory://")

        @app.task(name="work")
        def work():
            for number in range(500):
                log.warning("%d", number)
            os.kill(os.getppid(), signal.SIGTERM)

        work.delay()
        app.worker_main(["worker", "--concurrency=1", "--max-tasks-per-child=1", "--without-mingle", "--without-gossip"])
    """))
    subprocess.run([sys.executable, tmp_path / "tasks.py"], check=True, timeout=200)
    assert len(messages()) == 500


def test_survives_a_new_logging_configuration(server):
    start("""
        import logging.config
        logging.info("earlier")
        logging.config.dictConfig({"version": 1, "disable_existing_loggers": False})
        logging.info("later")
    """).communicate()
    assert messages() == ["earlier", "later"]


def test_a_bad_record_affects_only_itself(server):
    process = start("""
        logging.info("%d", "text")
        logging.info("too long", extra={f"value_{n}": n for n in range(30_000)})
        logging.info("odd", extra={"loss": float("nan"), "keys": {(1, 2): 3}, "name_": "\\ud800"})
    """)
    assert "dropped 2 log records" in process.communicate()[1]
    assert messages() == ["odd"]


ADD = "logging.getLogger().addHandler(skald.Handler())"
BASIC = "logging.basicConfig(level='INFO', handlers=[skald.Handler()])"


@pytest.mark.parametrize(("before", "inside"), [(ADD, ""), ("", ADD), (BASIC, ""), ("", BASIC)])
def test_sends_each_record_of_a_hydra_sweep_once_or_warns(server, tmp_path, before, inside):
    code = f"""
        import logging, hydra, skald
        {before}

        @hydra.main(version_base=None)
        def main(config):
            {inside}
            logging.getLogger("train").info(config.name)

        main()
    """
    (tmp_path / "train.py").write_text(textwrap.dedent(code))
    result = subprocess.run([sys.executable, "train.py", "--multirun", "+name=a,b"], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert ("attached to no logger" in result.stderr) == (inside == BASIC)
    if inside != BASIC:
        assert sorted(message for message in messages() if len(message) == 1) == ["a", "b"]


def test_bypasses_the_proxy_for_this_machine(server):
    start("logging.info('direct')", http_proxy="http://127.0.0.1:1", no_proxy="", NO_PROXY="").communicate()
    assert messages() == ["direct"]
