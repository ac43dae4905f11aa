// The Patterns and Compare tabs.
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

const SECOND = 1_000_000_000n
const MINUTE = 60n * SECOND

/** Starts a server with an hour of logs. From 24 to 20 minutes ago, one version of `billing` fails. */
async function startIncident() {
  const server = await Server.start('incident')
  const now = BigInt(Date.now()) * 1_000_000n
  const spike = now - 24n * MINUTE
  const steady = (line, seconds = 2n) =>
    makeEntries(Number(3480n / seconds), line, seconds * SECOND, now - 59n * MINUTE)
  const json = (level, msg, fields) => JSON.stringify({ level, msg, ...fields })
  const invoice = (i) =>
    json('info', 'invoice issued', { invoice_id: 7000 + i, duration_ms: 20 + ((i * 37) % 300) })
  const failure = (i) =>
    json('error', 'ledger connection refused', { invoice_id: 90_000 + i, duration_ms: 900 + ((i * 37) % 700) })
  await server.push([
    {
      stream: { app: 'gateway', version: '1.8.0' },
      values: steady((i) => `GET /items/${i} 200 in ${i % 90}ms`, 1n),
    },
    { stream: { app: 'gateway', version: '1.8.0' }, values: steady((i) => `ERROR client ${i} went away`, 20n) },
    {
      stream: { app: 'search', version: '3.1.4' },
      values: steady((i) => `level=info msg="index refreshed" docs=${i % 50}`),
    },
    { stream: { app: 'billing', version: '5.2.0' }, values: steady(invoice) },
    { stream: { app: 'billing', version: '5.3.0' }, values: steady(invoice, 10n) },
    { stream: { app: 'billing', version: '5.3.0' }, values: makeEntries(600, failure, 400_000_000n, spike) },
    {
      stream: { app: 'billing', version: '5.3.0' },
      values: makeEntries(1, () => 'WARN pool resized to 2', 1n, spike),
    },
  ])
  return { server, from: String(spike), to: String(spike + 4n * MINUTE) }
}

const changes = (page) => page.getByRole('list', { name: 'Patterns that changed' }).getByRole('listitem')
const total = (page, text) => waitVisible(page.locator('.legend .total', { hasText: new RegExp(`^${text}$`) }))

export default {
  async 'task: finds the service, version and message of an error spike'({ page }) {
    const { server } = await startIncident()
    const act = await startTask(page, server)
    await waitVisible(page.locator('.bar i'))
    const { x, y, width } = await page.locator('.plot').boundingBox()
    await act(async () => {
      await page.mouse.move(x + width * 0.55, y + 20)
      await page.mouse.down()
      await page.mouse.move(x + width * 0.75, y + 20, { steps: 4 })
      await page.mouse.up()
    })
    await waitVisible(page.getByRole('button', { name: 'What changed?' }))
    await screenshot(page, 'compare-drag')
    await act(() => page.getByRole('button', { name: 'What changed?' }).click())
    const first = await changes(page).first().innerText()
    for (const text of ['new', 'ledger connection refused', 'app=billing', 'version=5.3.0'])
      expect(first.includes(text), `the first change has ${text}: ${first}`)
    expect((await changes(page).count()) === 2, 'ordinary patterns and errors are not listed')
    await waitVisible(page.getByRole('button', { name: /^duration_ms > / }))
    await checkAccessibility(page)
    await screenshot(page, 'compare')
    await page.setViewportSize({ width: 420, height: 900 })
    await screenshot(page, 'compare-narrow')
    await changes(page).first().getByRole('button').click()
    await total(page, '600 lines')
  },

  async 'changes the baseline'({ page }) {
    const { server, from, to } = await startIncident()
    await page.goto(`${server.url}/?${new URLSearchParams({ tab: 'compare', from, to })}`)
    await page.getByRole('button', { name: 'Yesterday' }).click()
    await waitVisible(page.getByText('The baseline is empty'))
    await page.getByRole('button', { name: 'Another query' }).click()
    await page.getByRole('button', { name: 'Apply' }).click()
    await waitVisible(page.getByText('No differences'))
    await page.getByLabel('Baseline query').fill('{version!="5.3.0", app=~".+"}')
    await page.keyboard.press('Enter')
    await waitVisible(changes(page).filter({ hasText: 'ledger connection refused' }))
    await page.reload()
    await waitVisible(page.locator('.sides', { hasText: 'version!="5.3.0"' }))
    await checkAccessibility(page)
    await screenshot(page, 'compare-query')
  },

  async "an alert's link opens the comparison for its time"({ page }) {
    const { server, from, to } = await startIncident()
    const expr = '(sum(rate({app="billing"} |= "e"[4m])) > 1)'
    const left = JSON.stringify({ queries: [{ expr }], range: { from: from.slice(0, -6), to: to.slice(0, -6) } })
    const link = `http://127.0.0.1:${server.port}/explore?${new URLSearchParams({ left })}`
    const location = (await fetch(link, { redirect: 'manual' })).headers.get('location')
    await page.goto(new URL(location, server.url).href)
    await waitVisible(changes(page).filter({ hasText: 'ledger connection refused' }))
  },

  async 'an empty baseline leads to the whole streams, or else to the patterns'({ page }) {
    const { server, from, to } = await startIncident()
    const open = (query, more) =>
      page.goto(`${server.url}/?${new URLSearchParams({ tab: 'compare', query, from, to, ...more })}`)
    const errors = '{app="billing"} | json | duration_ms>=900'
    await open(errors)
    await waitVisible(page.getByText('The baseline is empty'))
    await waitVisible(changes(page).filter({ hasText: 'pool resized' }))
    await checkAccessibility(page)
    await screenshot(page, 'compare-whole-streams')
    for (const query of [errors, '{app="billing"}']) {
      await open(query, { baseline_from: 'now-5h', baseline_to: 'now-4h' })
      await waitVisible(page.getByRole('list', { name: 'Patterns' }).getByText('ledger connection refused'))
      await waitVisible(page.getByText('The baseline is empty'))
    }
    await screenshot(page, 'compare-no-baseline')
  },

  async 'patterns obey the search, list errors first, and lead to the counted lines'({ page }) {
    const { server } = await startIncident()
    const patterns = page.getByRole('list', { name: 'Patterns' }).getByRole('listitem')
    await page.goto(`${server.url}/?tab=patterns&from=now-3h`)
    expect((await patterns.first().innerText()).includes('ledger'), 'the most frequent error is first')
    await patterns.first().getByRole('button', { name: 'Examples' }).click()
    await waitVisible(patterns.first().getByText('90000'))
    await checkAccessibility(page)
    await screenshot(page, 'patterns')
    await patterns.first().getByRole('button', { name: 'Exclude these lines' }).click()
    await waitVisible(patterns.first().filter({ hasText: 'went away' }))

    await page.goto(`${server.url}/?tab=patterns&from=now-3h&query=away`)
    await waitVisible(patterns)
    expect((await patterns.count()) === 1, 'only the pattern of the search is listed')
    await patterns.locator('.pattern').click()
    await waitVisible(rows(page, 'went away'))
    await total(page, '174 lines')
  },
}
