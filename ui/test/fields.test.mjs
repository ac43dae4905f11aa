// The values and numbers of fields: choosing, summarizing, charting and ranking them.
import { deepStrictEqual, strictEqual } from 'node:assert'
import {
  START,
  Server,
  checkAccessibility,
  importSources,
  makeEntries,
  rows,
  screenshot,
  search,
  startTask,
  waitVisible,
} from './harness.mjs'

const waitForRows = (page, count) =>
  page.waitForFunction((count) => document.querySelectorAll('.row').length === count, count)
const field = (page, name) =>
  page.locator('.field', { has: page.getByRole('button', { name: new RegExp(`^${name}\\b`) }) })

/** 5,000 requests with the durations 1 to 5,000, of which the ten slowest are the oldest. `/slow` has those above 4,000. */
async function startWithRequests() {
  const server = await Server.start('requests')
  const duration = (i) => (i < 10 ? 5000 - i : 1 + (((i - 10) * 37) % 4990))
  const line = (i) =>
    JSON.stringify({
      path: duration(i) > 4000 ? '/slow' : '/fast',
      duration_ms: duration(i),
      took: `${duration(i)}ms`,
    })
  await server.push([{ stream: { app: 'api' }, values: makeEntries(5000, line) }])
  return server
}

export default {
  async 'every value can be reached, and several chosen'({ page }) {
    const server = await Server.start('services')
    await server.push(
      Array.from({ length: 130 }, (_, i) => ({
        stream: { app: `svc-${i}` },
        values: makeEntries(i < 10 ? 3 : 1, () => 'up'),
      })),
    )
    await page.goto(server.url)
    const app = field(page, 'app')
    await app.getByRole('checkbox', { name: 'Include svc-3', exact: true }).click()
    await waitForRows(page, 3)
    await app.getByRole('searchbox').fill('129')
    await app.getByRole('checkbox', { name: 'Include svc-129' }).click()
    await waitForRows(page, 4)
    strictEqual(new URL(page.url()).searchParams.get('query'), 'app:(svc-3 OR svc-129)')

    await app.getByRole('searchbox').fill('')
    await app.getByRole('checkbox', { name: 'Include svc-4', exact: true }).waitFor()
    await app.getByRole('checkbox', { name: 'Include svc-129', checked: true }).waitFor()
    // The second tick comes before the first has taken effect.
    await page.evaluate(() =>
      ['svc-4', 'svc-5'].forEach((name) => document.querySelector(`[aria-label="Include ${name}"]`).click()),
    )
    await waitForRows(page, 10)
    for (const count of [110, 130]) {
      await app.getByRole('button', { name: 'More values' }).click()
      await app
        .getByRole('listitem')
        .nth(count - 1)
        .waitFor()
    }
    await checkAccessibility(page)
  },

  async 'the sidebar counts only the lines of the search, and takes no prose for a field'({ page }) {
    const server = await Server.start('sidebar')
    const line = () => 'INFO the answer is <200,Response(status=1, msg=Success)>'
    await server.push([
      { stream: { app: 'orders' }, values: makeEntries(5, line) },
      ...['a', 'b'].map((app) => ({ stream: { app }, values: makeEntries(1, () => 'up') })),
    ])
    await page.goto(`${server.url}/?query=answer`)
    await waitVisible(field(page, 'app').getByRole('listitem'))
    deepStrictEqual((await field(page, 'app').innerText()).split(/\s+/), ['app', 'orders', '5'])
    const names = await page.locator('.field .name').allInnerTexts()
    deepStrictEqual(names.map((name) => name.trim()).sort(), [
      'app',
      'detected_level',
      'msg',
      'service_name',
      'status',
    ])
  },

  async 'a number has a distribution and percentiles'({ page }) {
    await page.goto((await startWithRequests()).url)
    for (const [name, expected] of [
      ['duration_ms', ['1', '5000']],
      ['took', ['1ms', '5s']],
    ]) {
      await field(page, name).getByRole('button').first().click()
      await waitVisible(field(page, name).locator('.buckets i'))
      const values = await field(page, name).getByRole('definition').allInnerTexts()
      deepStrictEqual([values[0], values[4]], expected)
      const titles = await field(page, name)
        .locator('.buckets span')
        .evaluateAll((spans) => spans.map(({ title }) => title))
      const counts = titles.map((title) => Number(title.match(/: (\d+) lines/)[1]))
      deepStrictEqual([counts.reduce((sum, count) => sum + count), counts.every(Boolean)], [5000, true])
    }
    await checkAccessibility(page)
    await screenshot(page, 'fields-distribution')

    await search(page, 'took>30')
    await waitVisible(page.getByText('The values of took have units'))
  },

  async 'task: p95 by route'({ page }) {
    const act = await startTask(page, await startWithRequests())
    await act(() => page.getByRole('tab', { name: 'Chart' }).click())
    await act(() => page.getByRole('combobox', { name: 'Show' }).selectOption('p95'))
    await act(() => page.getByRole('combobox', { name: 'grouped by' }).selectOption({ label: 'path' }))
    const table = page.getByRole('region', { name: 'Whole time range' })
    await waitVisible(table.getByRole('row', { name: /^\/slow 49\d\d .* 1 000$/ }))
    await waitVisible(table.getByRole('row', { name: /^\/fast 3[78]\d\d .* 4 000$/ }))
    await waitVisible(page.locator('.chart').getByText('path=/slow'))
    await checkAccessibility(page)
    await screenshot(page, 'fields-chart')
  },

  async 'task: the ten slowest requests of the whole range'({ page }) {
    const act = await startTask(page, await startWithRequests())
    await act(() => field(page, 'duration_ms').getByRole('button').first().click())
    await act(() => page.getByRole('link', { name: 'Lines with the highest values' }).click())
    const expectCells = async (order, value) => {
      await waitVisible(page.getByText(`The 100 lines with the ${order} duration_ms in the whole time range.`))
      const cells = await page.locator('.row .cell:not(.source)').allInnerTexts()
      deepStrictEqual(
        cells.map(Number),
        Array.from({ length: 100 }, (_, i) => value(i)),
      )
    }
    await expectCells('highest', (i) => 5000 - i)
    await checkAccessibility(page)
    await screenshot(page, 'fields-ranked')

    await page.getByRole('button', { name: 'Sort by duration_ms' }).click()
    await page.reload()
    await expectCells('lowest', (i) => i + 1)
  },

  async 'the total does not depend on the width of the window'({ page }) {
    const server = await Server.start('total')
    const second = 1_000_000_000n
    const first = START - (START % (60n * second)) - 7200n * second
    await server.push([{ stream: { app: 'a' }, values: makeEntries(7200, () => 'tick', second, first) }])
    for (const offset of [600n, 617n]) {
      for (const width of [1440, 390]) {
        await page.setViewportSize({ width, height: 844 })
        await page.goto(`${server.url}/?from=${first + offset * second}&to=${first + (offset + 3600n) * second}`)
        await waitVisible(page.locator('.plot:not(.loading)'))
        strictEqual(await page.locator('.legend .total').innerText(), '3 600 lines')
      }
    }
  },

  async 'a field links to a tracing system'({ page }) {
    const server = await Server.start(
      'links',
      'server: {ui_field_links: {trace_id: "https://traces.example.com/t/{value}"}}',
    )
    await server.push([{ stream: { app: 'a' }, values: [[String(START), 'traced', { trace_id: 'a/1?' }]] }])
    await page.goto(server.url)
    await rows(page, 'traced').locator('.time').click()
    const link = page.getByRole('link', { name: 'Open trace_id in traces.example.com' })
    strictEqual(await link.getAttribute('href'), 'https://traces.example.com/t/a%2F1%3F')
  },

  async 'headers and JSON patterns leave room for the message'() {
    const { condenseHeader, condenseJson } = await importSources('line')
    strictEqual(
      condenseHeader('2021-08-03T09:24:48.123456789Z E0803 09:24:48.123456       1 leader.go:325] lost'),
      'E leader.go:325] lost',
    )
    strictEqual(
      condenseJson('{"level":"warn","msg":"retry <#>","gpu":{"util":<#>},"n":<#>}'),
      'retry <#> level=warn gpu={util=<#>} n=<#>',
    )
  },
}
