// Runs with several executions. Most of these tests wait for the monitor.
import { deepStrictEqual } from 'node:assert'
import {
  START,
  Server,
  checkAccessibility,
  expect,
  importSources,
  makeEntries,
  reloadUntil,
  rows,
  screenshot,
  waitVisible,
} from './harness.mjs'

const SECOND = 1_000_000_000n

/** Returns the lines and the reports of one command of the job `sweep`, which takes 30 seconds. */
function trial(command, offset, exit_code, lines) {
  const start = START / SECOND + BigInt(offset)
  const stream = { app: 'trainer', job_id: 'sweep', command_id: command }
  const running = { id: 'sweep', name: 'train.py', part: command, command_id: command, start_second: Number(start) }
  const ended = { state: exit_code ? 'failed' : 'succeeded', exit_code, end_second: Number(start) + 30 }
  const reports = [{ state: 'running' }, ended].map((report) => JSON.stringify({ ...running, ...report }))
  return [
    { stream, values: makeEntries(lines.length, (i) => lines[i], SECOND, (start + 20n) * SECOND) },
    {
      stream: { ...stream, stream: 'run_state' },
      values: makeEntries(2, (i) => reports[i], 30n * SECOND, start * SECOND),
    },
  ]
}

const link = (page, name) => page.getByRole('link', { name, exact: true })

export default {
  async 'each of three overlapping trials has its own status, cause and lines'({ page }) {
    const server = await Server.start('trials')
    await server.push([
      ...trial('a', 0, 1, ['rate=0.1', 'RuntimeError: CUDA out of memory']),
      ...trial('b', 5, 0, ['rate=0.01', 'Training completed']),
      ...trial('c', 10, 2, ['rate=0.001', 'ValueError: <img src=x> is no shape']),
    ])
    await page.goto(`${server.url}/?tab=runs&run_search=ValueError`)
    await waitVisible(page.getByRole('table', { name: 'Runs' }).getByText('3 executions, 2 with a problem'))
    await screenshot(page, 'runs-executions-list')
    await link(page, 'sweep').click()

    const timeline = page.getByRole('region', { name: 'Timeline' })
    await reloadUntil(page, page.url(), timeline.getByText('Skald reported train.py c as failed: ValueError'))
    const executions = page.getByRole('region', { name: 'Executions' }).getByRole('listitem')
    const texts = (await executions.allInnerTexts()).map((text) => text.replace(/\s+/g, ' '))
    deepStrictEqual(
      texts.map((text) => text.replace(/(\S+-\d\d )?\d\d:\d\d:\d\d · /, '')),
      [
        'train.py a failed out of memory 30 s · exit code 1 RuntimeError: CUDA out of memory',
        'train.py b succeeded 30 s · exit code 0',
        'train.py c failed code 30 s · exit code 2 ValueError: <img src=x> is no shape',
      ],
    )
    await checkAccessibility(page)
    await screenshot(page, 'runs-executions')
    await page.setViewportSize({ width: 360, height: 900 })
    const { x, width } = await executions.last().boundingBox()
    expect(x + width <= 360, 'the executions fit on a phone')
    await screenshot(page, 'runs-executions-narrow')

    await link(page, 'train.py c').click()
    await waitVisible(rows(page, 'is no shape'))
    expect((await page.locator('.row').count()) === 2, 'only the lines of that trial are shown')
  },

  async 'a late cause shows in the timeline and is sent, and a count has its run once'({ page }) {
    const server = await Server.start('late')
    const [lines, reports] = trial('c', 10, 2, ['ValueError: no shape'])
    await server.push([...trial('a', 0, 1, ['KeyError: lr']), reports])
    const address = `${server.url}/?tab=runs&run=job_id=sweep`
    await reloadUntil(page, address, page.getByText('Skald reported train.py c as failed'))
    await server.push([lines])
    await reloadUntil(
      page,
      address,
      page.getByText('Skald reported the cause for train.py c: ValueError: no shape'),
    )

    const { DEFAULTS, runEventsQuery } = await importSources('subscription')
    const count = async (condition) => {
      const query = runEventsQuery({ ...DEFAULTS, subject: 'runs', statuses: 'failed', condition })
      const response = await fetch(`${server.url}/loki/api/v1/query_range?${new URLSearchParams({ query })}`)
      return (await response.json()).data.result.flatMap(({ values }) => values).length
    }
    deepStrictEqual([await count('any'), await count('more')], [3, 1])
  },

  async 'a retry with the same command ID has its own lines, and ends the failure in the timeline'({ page }) {
    const server = await Server.start('retry')
    await server.push([
      ...trial('a', 0, 1, ['first launch', 'KeyError: lr']),
      ...trial('a', 120, 0, ['second launch']),
    ])
    const address = `${server.url}/?tab=runs&run=job_id=sweep`
    await reloadUntil(page, address, page.getByText('No longer failed: the run has succeeded'))
    await waitVisible(page.getByText('exit code 1 · retried'))
    await screenshot(page, 'runs-executions-retry')

    for (const [index, text] of ['first launch', 'second launch'].entries()) {
      await page.goto(address)
      await link(page, 'train.py a').nth(index).click()
      await waitVisible(rows(page, text))
      expect((await rows(page, 'launch').count()) === 1, `only the ${text} is shown`)
    }
  },

  async 'a long sweep shows its early crash, and says that it leaves executions out'({ page }) {
    const server = await Server.start('long')
    const trials = Array.from({ length: 25 }, (_, i) => trial(`t${i}`, i, i ? 0 : 1, [i ? 'done' : 'KeyError: lr']))
    await server.push(trials.flat())
    await page.goto(`${server.url}/?tab=runs&run=job_id=sweep`)
    const executions = page.getByRole('region', { name: 'Executions' })
    await waitVisible(executions.getByText('20 of 25 are shown'))
    await waitVisible(executions.getByText('KeyError: lr'))
    await executions.getByRole('button', { name: 'Show 5 more' }).click()
    await waitVisible(link(page, 'train.py t1'))
  },
}
