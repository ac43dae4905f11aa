import { createHash } from 'node:crypto'
import {
  Server,
  checkAccessibility,
  expect,
  makeEntries,
  rows,
  screenshot,
  startTask,
  waitVisible,
} from './harness.mjs'

const digest = (text, encoding) => createHash('sha512').update(text).digest(encoding)

/** By raw bytes, `edge-proxy` is the largest service, and polling is the largest pattern of `media-store`. */
async function startServer() {
  // The end of an epoch must not flush the entries.
  const server = await Server.start('cost', 'ingester: {min_flush_bytes: 30MB}')
  const probe = `GET /healthz 200 from the load balancer, ${'all upstreams are reachable, '.repeat(8)}done`
  const upload = (i) => `stored chunk ${i} with checksum ${digest(`a${i}`, 'hex')}${digest(`b${i}`, 'hex')}`
  const poll = (i) => `level=debug msg="polled the upload queue and found nothing to do, sleeping" worker=${i % 4}`
  const media = (i) => (i % 1000 === 1 ? 'level=error msg="bucket is unreachable"' : i % 5 ? poll(i) : upload(i))
  const traced = makeEntries(1500, () => 'span finished').map(([ts, line]) => [
    ts,
    line,
    { trace_id: digest(ts, 'hex').slice(0, 32) },
  ])
  await server.push([{ stream: { app: 'edge-proxy', zone: 'a' }, values: makeEntries(6000, () => probe) }])
  await server.push([{ stream: { app: 'media-store', zone: 'b' }, values: makeEntries(5000, media) }])
  await server.push([{ stream: { job: 'tracer' }, values: traced }])
  return server
}

const table = (page, region) => page.getByRole('region', { name: region }).locator('tbody tr')
const expectRanking = async (page, names) => {
  const actual = await table(page, 'Stored bytes').getByRole('button').allTextContents()
  expect(actual.join() === names.join(), `the ranking is ${names}, got ${actual}`)
}

export default {
  async 'task: find what fills the disk, and the rule that saves it'({ page }) {
    const server = await startServer()
    await page.context().grantPermissions(['clipboard-read', 'clipboard-write'])
    for (const isFlushed of [false, true]) {
      if (isFlushed) expect((await fetch(`${server.url}/flush`, { method: 'POST' })).ok, 'the flush succeeds')
      const act = await startTask(page, server)
      await act(() => page.getByRole('tab', { name: 'Cost' }).click())
      await waitVisible(page.getByRole('heading', { name: 'media-store stores the most' }))
      await expectRanking(page, ['media-store', 'tracer', 'edge-proxy'])
      expect((await page.getByText('not flushed').count()) === Number(!isFlushed), 'only an estimate is marked')
      await waitVisible(table(page, 'Patterns and savings').first().getByText('stored chunk'))
      await checkAccessibility(page)
      await screenshot(page, `cost-${isFlushed ? 'flushed' : 'unflushed'}`)

      const savings = page.getByRole('region', { name: 'Save on this pattern' })
      await act(() => savings.getByRole('button', { name: 'Copy drop rule' }).click())
      await waitVisible(page.getByText('Snippet copied'))
      const snippet = await page.evaluate(() => navigator.clipboard.readText())
      expect(
        /service_name="media-store".*checksum.*action: drop/s.test(snippet),
        `the rule drops the checksums: ${snippet}`,
      )
    }
  },

  async 'cost tab cautions about errors, shows lines, and groups by any label'({ page }) {
    const server = await startServer()
    await page.setViewportSize({ width: 420, height: 900 })
    await page.goto(`${server.url}/?tab=status`)
    await page.getByTitle('Show stored bytes by service').click()
    await table(page, 'Patterns and savings').getByRole('button', { name: 'unreachable' }).click()
    const savings = page.getByRole('region', { name: 'Save on this pattern' })
    await waitVisible(savings.getByText('discards error lines'))
    await screenshot(page, 'cost-narrow')
    await savings.getByRole('button', { name: 'Show lines' }).click()
    await waitVisible(rows(page, 'bucket is unreachable'))

    await page.goto(`${server.url}/?tab=cost`)
    await page.getByLabel('Group by', { exact: true }).selectOption('zone')
    await table(page, 'Stored bytes').getByRole('button', { name: '(no zone)' }).click()
    await expectRanking(page, ['b', '(no zone)', 'a'])
    await waitVisible(table(page, 'Patterns and savings').getByText('span finished'))
  },
}
