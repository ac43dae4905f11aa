// Searches in time windows: progress, stopping, timeouts and continuing.
import {
  START,
  Server,
  checkAccessibility,
  expect,
  importSources,
  makeEntries,
  rows,
  screenshot,
  search,
  waitVisible,
} from './harness.mjs'

const HOUR = 3600_000_000_000n
const HOUR_MS = 3600_000
const MONTH_MS = 720 * HOUR_MS
const QUERY = '{app="scan"} |= "match"'

/** Starts a server whose lines are `match N`, at N hours before `START`. Hour 1 is the edge of the first window. */
async function startServer() {
  const server = await Server.start('progress')
  const values = [100, 30, 5, 1, 0].map((hours) => [String(START - BigInt(hours) * HOUR - 1n), `match ${hours}`])
  values.push([String(START - HOUR), 'match edge'])
  values.sort(([a], [b]) => (a < b ? -1 : 1))
  await server.push([{ stream: { app: 'scan' }, values }])
  return server
}
const ALL_LINES = 'match 0,match edge,match 1,match 5,match 30,match 100'

/** Returns the URL of a search in the five days before `START`. */
const searchUrl = (server, params = {}) =>
  `${server.url}/?${new URLSearchParams({ query: QUERY, from: START - 120n * HOUR, to: START, ...params })}`

/** Holds the requests for log lines. `next` resolves to the route of the next one, and `release` lets all pass. */
async function holdRequests(page) {
  const routes = []
  let notify = () => {}
  let isReleased = false
  await page.route('**/api/v1/entries?*', (route) => {
    if (isReleased) return route.continue()
    routes.push(route)
    notify()
  })

  return {
    async next() {
      while (!routes.length) await new Promise((resolve) => (notify = resolve))
      return routes.shift()
    },
    async release() {
      isReleased = true
      for (const route of routes.splice(0)) await route.continue()
    },
  }
}

const parameter = (route, name) => new URL(route.request().url()).searchParams.get(name)
const timeOut = (route) => route.fulfill({ status: 504, body: 'the query ran longer than 1m' })
const bar = (page) => page.getByRole('region', { name: 'Search progress' })
const waitForBar = (page, text) => waitVisible(bar(page).filter({ hasText: text }))
const click = (page, name) => bar(page).getByRole('button', { name }).click()

/** Waits for the end of the search, and checks its result. */
async function expectLines(page, expected) {
  await waitVisible(page.getByText('No older logs in this time range'))
  await waitVisible(rows(page, expected.split(',')[0]))
  await bar(page).waitFor({ state: 'detached' })
  const lines = String(await page.locator('.row .text').allInnerTexts())
  expect(lines === expected, `the lines are ${expected}, got ${lines}`)
}

export default {
  async 'window length adapts to response times'() {
    const { WindowSizer } = await importSources('window')
    const simulate = (remaining, responseTime) => {
      const sizer = new WindowSizer()
      const times = []
      while (remaining > 0 && times.length < 10_000) {
        const length = sizer.nextLength(remaining)
        times.push(responseTime(length))
        sizer.recordResponse(times.at(-1))
        remaining -= length
      }
      return times
    }

    expect(simulate(HOUR_MS + 60_000, () => 20).length === 1, 'a short range takes one request')
    expect(simulate(MONTH_MS, () => 0).length === 4, 'an indexed search of a month takes four requests')
    for (const time of [1400, 1600, 3000, 30_000])
      expect(simulate(MONTH_MS, () => time).length < 30, `a fixed cost of ${time} ms does not stall the search`)

    const scan = simulate(24 * HOUR_MS, (length) => 20 + length / 180).slice(1, -1)
    expect(Math.min(...scan) > 700 && Math.max(...scan) < 2000, 'a scan settles near the target response time')
  },

  async 'shows matches as they are found, stops and continues'({ page }) {
    const server = await startServer()
    const requests = await holdRequests(page)
    await page.goto(searchUrl(server))
    await (await requests.next()).continue()

    const second = await requests.next()
    await waitVisible(rows(page, 'match edge'))
    await waitForBar(page, /Searching… Covered .* 0% of the time range/)
    await second.continue()

    const third = await requests.next()
    const percent = (100n * (START - BigInt(parameter(third, 'cursor')))) / (120n * HOUR)
    await waitForBar(page, ` ${percent}% of the time range`)
    expect(
      (await page.getByRole('progressbar').getAttribute('value')) === String(percent),
      'the bar is determinate',
    )
    await checkAccessibility(page)
    await screenshot(page, 'progress-searching')

    const aborted = page.waitForEvent('requestfailed', (request) => request === third.request())
    await click(page, 'Stop')
    await aborted
    await waitForBar(page, 'Search stopped. Covered')
    await screenshot(page, 'progress-stopped')

    await click(page, 'Continue')
    const resumed = await requests.next()
    expect(parameter(resumed, 'cursor') === parameter(third, 'cursor'), 'the search continues where it stopped')
    await resumed.continue()
    await requests.release()
    await expectLines(page, ALL_LINES)
  },

  async 'stops before the first response'({ page }) {
    const server = await startServer()
    const requests = await holdRequests(page)
    await page.goto(searchUrl(server))
    await requests.next()
    await click(page, 'Stop')
    await waitForBar(page, 'Search stopped. No part of the time range')
    await waitVisible(page.getByText('No matching lines so far'))

    await requests.release()
    await click(page, 'Continue')
    await expectLines(page, ALL_LINES)
  },

  async 'retries timeouts with shorter windows, and then offers to continue'({ page }) {
    const server = await startServer()
    const requests = await holdRequests(page)
    await page.goto(searchUrl(server))
    await (await requests.next()).continue()

    let previousStart = 0n
    for (let attempt = 0; attempt < 4; attempt++) {
      const route = await requests.next()
      const start = BigInt(parameter(route, 'start'))
      expect(start > previousStart, 'each retry has a shorter window')
      previousStart = start
      await timeOut(route)
    }
    await waitForBar(page, /Search timed out\. Covered .* the query ran longer than 1m/)
    await checkAccessibility(page)
    await screenshot(page, 'progress-timeout')

    await requests.release()
    await click(page, 'Continue')
    await expectLines(page, ALL_LINES)
  },

  async 'a new search aborts the running one'({ page }) {
    const server = await startServer()
    const requests = await holdRequests(page)
    await page.goto(searchUrl(server))
    await (await requests.next()).continue()
    const running = await requests.next()
    await waitVisible(rows(page, 'match 0'))

    const aborted = page.waitForEvent('requestfailed', (request) => request === running.request())
    await requests.release()
    await search(page, '{app="scan"} |= "match 100"')
    await aborted
    await expectLines(page, 'match 100')
  },

  async 'searches in both directions from a linked line'({ page }) {
    const server = await startServer()
    await page.goto(searchUrl(server, { at: START - 30n * HOUR - 1n }))
    await expectLines(page, ALL_LINES)
  },

  async 'a trailing range counts from the end of the whole range'({ page }) {
    const server = await startServer()
    const expected = 'match 0,match edge,match 1,match 5'
    await page.goto(searchUrl(server, { query: `${QUERY} [6h]` }))
    await expectLines(page, expected)
    await page.goto(searchUrl(server, { query: `${QUERY} [6h]`, at: START - 50n * HOUR }))
    await expectLines(page, expected)
  },

  async 'tails new lines while the search runs'({ page }) {
    const server = await startServer()
    const requests = await holdRequests(page)
    await page.goto(searchUrl(server, { from: 'now-5d', to: 'now' }))
    await (await requests.next()).continue()
    await waitVisible(rows(page, 'match 0'))

    const now = BigInt(Date.now()) * 1_000_000n
    await server.push([{ stream: { app: 'scan' }, values: makeEntries(1, () => 'match live', 1n, now) }])
    await waitVisible(rows(page, 'match live'))
    await requests.release()
    await expectLines(page, `match live,${ALL_LINES}`)
  },
}
