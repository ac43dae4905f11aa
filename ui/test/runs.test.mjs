// The Runs page: finding runs, and finding out why one failed.
import { deepStrictEqual } from 'node:assert'
import { readFileSync } from 'node:fs'
import {
  START,
  Server,
  checkAccessibility,
  expect,
  makeEntries,
  pageLink,
  rows,
  screenshot,
  search,
  startTask,
  waitVisible,
} from './harness.mjs'

const SECOND = 1_000_000_000n
// `cargo system-test ui` runs a copy of this file.
const workspace = process.env.WORKSPACE ?? `${import.meta.dirname}/../..`

/** Returns a recorded torchrun job as a stream that begins at `start`. */
function recording(name, job, start) {
  const path = `${workspace}/crates/programs/skald/tests/analysis/torchrun/${name}.log`
  const entries = [...readFileSync(path, 'utf8').matchAll(/^(\S+)\.(\d+)Z \w+ F (.*)$/gm)].map(
    ([, time, nanos, line]) => [BigInt(Date.parse(`${time}Z`)) * 1_000_000n + BigInt(nanos), line],
  )
  const values = entries.map(([time, line]) => [String(time - entries[0][0] + start), line])
  return { stream: { app: 'trainer', job, pod: job }, values }
}

async function startWithJobs() {
  const server = await Server.start('runs')
  const names = ['success', 'restart', 'nan', 'hang', 'kill', 'exception']
  await server.push(names.map((name, i) => recording(name, `bert-${i + 1}`, START - BigInt(6 - i) * 300n * SECOND)))
  return server
}

const runRow = (page, id) => page.locator('.run-list > table > tbody > tr', { hasText: id }).first()
const groupBy = (page, name) => page.getByRole('combobox', { name: 'Group by' }).selectOption(name)
const runLink = (page, id) => page.getByRole('link', { name: id, exact: true })

export default {
  async 'task: find out why a run died'({ page }) {
    const act = await startTask(page, await startWithJobs())
    await act(() => pageLink(page, 'Runs').click())
    await waitVisible(runRow(page, 'bert-6').getByText('rank 2: RuntimeError: mat1 and mat2'))
    await waitVisible(runRow(page, 'bert-4').getByText('rank 3: went silent'))
    await screenshot(page, 'runs')
    await act(() => runLink(page, 'bert-6').click())
    const text = await page.getByRole('region', { name: 'Diagnosis of bert-6' }).innerText()
    expect(/^rank 2: RuntimeError.*train\.py.*Connection closed/s.test(text), `the cause comes first: ${text}`)
    await checkAccessibility(page)
    await screenshot(page, 'runs-diagnosis')
    await page.setViewportSize({ width: 420, height: 900 })
    await screenshot(page, 'runs-narrow')
    await act(() => page.getByRole('button', { name: 'Show in the run’s lines' }).click())
    await waitVisible(rows(page, 'Traceback'))
  },

  async 'a DAG run lists its tasks and tries, and has an address'({ page }) {
    const server = await Server.start('dag', 'limits_config: {airflow_url: "http://127.0.0.1:8080"}')
    // An excerpt of the output of Airflow 3.4's scheduler.
    const lines = readFileSync(`${workspace}/ui/test/airflow.log`, 'utf8').trimEnd().split('\n')
    const stream = { namespace: 'airflow', app: 'airflow', pod: 'airflow-scheduler-0' }
    await server.push([{ stream, values: makeEntries(lines.length, (i) => lines[i], SECOND) }])

    await page.goto(`${server.url}/runs/all_tries/manual__2027-01-04T15:22:43.092351+00:00`)
    const tasks = page.getByRole('list', { name: 'Tasks of all_tries' })
    const text = await tasks.innerText()
    expect(/^load.*Try 3 failed.*the warehouse refused/s.test(text), `the task has its tries and cause: ${text}`)
    expect(!(await page.getByRole('heading', { name: 'Ranks' }).count()), 'tasks are no ranks')
    await waitVisible(page.getByRole('link', { name: 'Open Airflow at 127.0.0.1:8080' }))
    await checkAccessibility(page)
    await screenshot(page, 'runs-tasks')
    await tasks.getByRole('button', { name: 'load' }).click()
    await waitVisible(rows(page, 'Task failed'))

    await page.goto(`${server.url}/runs/all_tries/other`)
    await waitVisible(page.getByRole('link', { name: 'Search the lines of the last 30 days' }))
  },

  async 'the ID and the name in MLflow lead to a run of last week, which links back'({ page }) {
    const server = await Server.start('mlflow')
    const id = '35160e87c4784bf2a981425a1fe611c3'
    const address = `http://127.0.0.1:17169/#/experiments/1/runs/${id}`
    const lines = [
      'epoch=1 loss=1.0000',
      'epoch=2 loss=0.5000',
      `🏃 View run gentle-fox-42 at: ${address}`,
      'Traceback (most recent call last):',
      'ValueError: X has 11 features, but the model is expecting 12 features as input',
    ]
    const values = makeEntries(lines.length, (i) => lines[i], SECOND, START - 5n * 86400n * SECOND)
    await server.push([
      { stream: { namespace: 'ml', pod: 'churn-m4q9z' }, values },
      { stream: { app: 'web' }, values: makeEntries(1, () => 'see javascript:alert(1) or http://a:b@127.0.0.1/') },
    ])
    const expectRunPage = async () => {
      await waitVisible(page.getByRole('heading', { name: 'X has 11 features' }))
      const link = page.getByRole('link', { name: 'Open MLflow at 127.0.0.1:17169' })
      expect((await link.getAttribute('href')) === address, 'the page links to MLflow')
    }

    await page.goto(server.url)
    const refusal = page.waitForResponse(/runs\/diagnosis/)
    await rows(page, 'javascript').click()
    await refusal
    expect(!(await page.locator('.details a').count()), 'a line has no link without a run and a plain address')
    await search(page, id)
    await runLink(page, 'churn-m4q9z').click()
    await expectRunPage()

    await page.goto(`${server.url}/?tab=runs&run_search=gentle-fox-42`)
    await page.getByRole('link', { name: 'Look for the run gentle-fox-42' }).click()
    await expectRunPage()
    await page.goto(`${server.url}/?tab=runs&run_search=${id}&from=now-7d&to=now`)
    await waitVisible(runRow(page, 'gentle-fox-42'))

    await page.goto(`${server.url}/?from=now-7d&to=now`)
    await rows(page, 'View run').click()
    await waitVisible(page.locator(`.details a[href="${address}"]`))
    await page.getByRole('link', { name: 'Run churn-m4q9z (failed)' }).click()
    await expectRunPage()
  },

  async 'task: find the node that fails jobs'({ page }) {
    const server = await Server.start('nodes')
    const second = Number(START / SECOND)
    const jobs = Array.from({ length: 48 }, (_, id) => {
      const node = `gpu${id % 12}`
      const state = node === 'gpu7' ? 'failed' : 'succeeded'
      const owner = `user${Math.floor(id / 12)}`
      const times = { start_second: second - 1860, end_second: second - 60 }
      const report = { id: String(id), platform: 'Slurm', state, name: 'fit', owner, nodes: node, gpus: 2, ...times }
      const stream = { job: 'slurm', job_id: String(id), stream: 'run_state' }
      return { stream, values: [[String(START - 60n * SECOND), JSON.stringify(report)]] }
    })
    await server.push(jobs)

    const act = await startTask(page, server)
    await act(() => pageLink(page, 'Runs').click())
    await act(() => groupBy(page, 'node'))
    await waitVisible(page.getByText('4.00 of 48.00 GPU hours'))
    const first = await runRow(page, 'gpu').innerText()
    expect(
      /^4 runs\s+gpu7 suspect 4 distinct failures of 4 owners/.test(first),
      `the bad node comes first: ${first}`,
    )
    await checkAccessibility(page)
    await screenshot(page, 'runs-by-node')
    await act(() => page.getByRole('button', { name: 'gpu7' }).click())
    const listed = () => page.locator('.run-name a').allInnerTexts()
    await waitVisible(runLink(page, '7'))
    deepStrictEqual((await listed()).sort(), ['19', '31', '43', '7'])

    await page.setViewportSize({ width: 360, height: 800 })
    const { height } = await runRow(page, 'gpu7').boundingBox()
    expect(height < 150, `on a phone, a group takes a few lines, not ${height} pixels`)
    await checkAccessibility(page)

    await page.getByRole('searchbox', { name: 'Search runs' }).fill('owner=user0')
    await waitVisible(page.getByRole('button', { name: /^1 of 4 runs gpu7/ }))
    deepStrictEqual(await listed(), ['7'])
  },

  async 'jobs without GPUs are grouped without GPU hours'({ page }) {
    const server = await Server.start('cpu')
    const second = Number(START / SECOND)
    const times = { start_second: second - 600, end_second: second }
    const report = { id: '1', platform: 'Slurm', state: 'failed', owner: 'ada', ...times }
    const stream = { job: 'slurm', job_id: '1', stream: 'run_state' }
    await server.push([{ stream, values: [[String(START), JSON.stringify(report)]] }])
    await page.goto(`${server.url}/?tab=runs&run_group=owner`)
    await waitVisible(page.getByRole('button', { name: '1 run ada 1 failed' }))
    expect(!(await page.getByText('GPU').count()), 'the page does not speak of GPUs')
  },

  async 'a long traceback shows the frames of the program'({ page }) {
    const server = await Server.start('frames')
    const frame = (file) => [`  File "${file}", line 3, in run`, '    run()']
    const lines = [
      'Traceback (most recent call last):',
      ...frame('/app/train.py'),
      ...Array.from({ length: 22 }, (_, i) => frame(`/env/site-packages/pandas/m${i}.py`)).flat(),
      'KeyError: lr',
    ]
    await server.push([{ stream: { run_id: 'fit' }, values: makeEntries(lines.length, (i) => lines[i]) }])
    await page.goto(`${server.url}/?tab=runs&run=run_id=fit`)
    const excerpt = page.locator('.excerpt')
    const text = await excerpt.innerText()
    expect(/train\.py.*m0\.py.*20 frames of libraries.*m21\.py.*KeyError/s.test(text), `it is folded: ${text}`)
    expect(await excerpt.evaluate((box) => box.scrollHeight === box.clientHeight), 'nothing is scrolled away')
    await page.getByRole('button', { name: 'Show all frames' }).click()
    await waitVisible(excerpt.getByText('m10.py'))
  },

  async 'a diagnosis links to comparisons, and ticked runs are charted and compared'({ page }) {
    const server = await startWithJobs()
    for (const [link, baseline] of [
      ['Compare rank 3 with the others', /bert-4.*rank!~/],
      ['Compare with bert-2', /pod="bert-2"/],
    ]) {
      await page.goto(`${server.url}/?tab=runs`)
      await runLink(page, 'bert-4').click()
      const response = page.waitForResponse(/api\/v1\/compare/)
      await page.getByRole('button', { name: link }).click()
      expect((await (await response).json()).status === 'compared', `"${link}" has lines on both sides`)
      expect(baseline.test(new URL(page.url()).searchParams.get('baseline')), `the baseline matches ${baseline}`)
    }
    await page.goto(`${server.url}/?tab=runs`)
    for (const id of ['bert-1', 'bert-3']) await page.getByRole('checkbox', { name: `Chart ${id}` }).check()
    await waitVisible(page.locator('.run-curves').getByText('bert-3'))
    await screenshot(page, 'runs-curves')
    await page.getByRole('button', { name: 'Compare the lines of these two runs' }).click()
    const compared = ['query', 'baseline'].map((name) => new URL(page.url()).searchParams.get(name))
    expect(/bert-3.*bert-1/.test(compared), `the successful run is the baseline: ${compared}`)
  },

  async 'the table of a sweep is searched, filtered, sorted and grouped'({ page }) {
    const server = await Server.start('sweep')
    const job = (batch) => {
      const ending =
        batch > 8 ? `RuntimeError: CUDA out of memory. Tried to allocate ${batch} GiB` : 'Training completed'
      const lines = [
        `batch_size=${batch} layers=2`,
        'step=1 loss=9',
        'step=2 loss=1',
        `step=3 loss=${batch}`,
        ending,
      ]
      return {
        stream: { job: 'slurm', filename: `/logs/slurm-${batch}.out` },
        values: makeEntries(5, (i) => lines[i]),
      }
    }
    await server.push([8, 32, 4, 16].map(job))
    await page.goto(`${server.url}/?tab=runs`)
    const waitForRuns = (ids) =>
      page.waitForFunction(
        (ids) => [...document.querySelectorAll('.run-name')].map((name) => name.innerText).join() === ids,
        ids,
      )

    await page.getByTitle('Sort by batch_size').click()
    await waitForRuns('4,8,16,32')
    expect(!(await page.getByTitle('Sort by layers').count()), 'a setting that does not differ has no column')
    await page.getByRole('combobox', { name: 'Category' }).selectOption('out_of_memory')
    await waitForRuns('16,32')
    await groupBy(page, 'cause')
    await page.getByRole('button', { name: /^2 runs failed out of memory/ }).click()
    await page.getByRole('searchbox', { name: 'Search runs' }).fill('batch_size=32')
    await waitForRuns('32')
    await checkAccessibility(page)

    await page.getByRole('checkbox', { name: 'Chart 32' }).check()
    await waitVisible(page.locator('.chart-plot'))
    const before = await page.locator('.chart-plot').innerHTML()
    await page.getByRole('slider', { name: 'Smoothing' }).fill('0.9')
    await page.waitForFunction((before) => document.querySelector('.chart-plot').innerHTML !== before, before)
  },

  async 'a long header leaves room for the message'({ page }) {
    const server = await Server.start('java')
    const line =
      '2026-01-05 10:00:00.123 ERROR 1 --- [http-nio-8080-exec-12] org.example.orders.service.impl.OrderService   : no seat is left'
    await server.push([{ stream: { app: 'orders' }, values: makeEntries(1, () => line) }])
    await page.goto(server.url)
    await waitVisible(rows(page, 'ERROR [http-n…exec-12] …OrderService : no seat is left'))
  },

  async 'lists finished runs of 30 days beside a busy service, with their ranks and errors'({ page }) {
    const server = await Server.start('finished')
    const traceback = [
      'Traceback (most recent call last):',
      '  File "t.py", line 3',
      'RuntimeError: CUDA out of memory',
    ]
    const labeled = (rank, lines) => ({
      stream: { app: 'trainer', run_id: 'tuning-7', rank },
      values: makeEntries(lines.length, (i) => lines[i]),
    })
    const earlier = START - 5n * 86400n * SECOND
    await server.push([
      labeled('0', ['step']),
      labeled('1', traceback),
      {
        stream: { app: 'sweep' },
        values: makeEntries(20, () => '{"run_id": 4711, "step": 1}', SECOND, earlier),
      },
      { stream: { app: 'web' }, values: makeEntries(3000, () => 'page served', 1000n, START + 500n * SECOND) },
    ])
    await page.goto(`${server.url}/?tab=runs&from=now-30d&to=now`)
    await waitVisible(runRow(page, '4711').getByText('stopped'))
    const [headers, cells] = await Promise.all(
      ['th', 'td'].map((tag) => page.locator(`main ${tag}`).allInnerTexts()),
    )
    expect(/[1-9]/.test(cells[headers.indexOf('Error lines')]), `the traceback counts as an error: ${cells}`)
    await runLink(page, 'tuning-7').click()
    await page.getByRole('button', { name: 'rank 1', exact: true }).click()
    // The three lines of the traceback become one row once the server has joined them.
    await waitVisible(page.locator('.row', { hasText: /Traceback[^]*CUDA out of memory/ }))
    await page.waitForFunction(() => document.querySelectorAll('.row').length === 1)
  },
}
