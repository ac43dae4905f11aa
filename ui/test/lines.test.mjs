// Lines are displayed as they were written, and every view is accessible.
import { deepStrictEqual, strictEqual } from 'node:assert'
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

const TRACEBACK = 'Traceback (most recent call last):\n  File "t.py", line 3, in main\n    step()\nValueError: bad'

/** Lines, each with the text of its row if that differs. */
const LINES = [
  ['{"msg": "refund", "order": 1234567890123456789}', 'refund order=1234567890123456789'],
  ['{"lr":1e-05,"a":1.0,"z":-0,"loss":NaN,"2":1,"1":2}', 'lr=1e-05 a=1.0 z=-0 loss=NaN 2=1 1=2'],
  [
    '{"msg":"a","msg":"b","ids":[9007199254740993, 1.0],"o":{"p":{}}}',
    'a msg=b ids=[9007199254740993, 1.0] o.p={}',
  ],
  ['{"error":null,"empty":"","größe":1,"time":0.53,"level":3}', 'error=null empty="" größe=1 time=0.53 level=3'],
  [
    '{"constructor":"a","__proto__":{"toString":1},"level":"valueOf"}',
    'constructor=a __proto__.toString=1 level=valueOf',
  ],
  ['{"level":"info"}', 'level=info'],
  ['{}'],
  ['{"a":1} and text'],
  ['level=warn msg="disk  full" path=c:\\d n=007', 'disk  full path=c:\\d n=007'],
  ['\x1b[32mdataset\x1b[0m loaded', 'dataset loaded'],
  ['{"msg":"\\u001b[1;31mfailed\\u001b[m","at":"\\u001b[38;5;208mhere"}', 'failed at=here'],
  ['\x1b[2K\x1b[?25l\x1b]0;title\x07\x1b(Bsee \x1b]8;;http://a\x1b\\docs\x1b]8;;\x1b\\\x07\x1b[3', 'see docs'],
  [' 10%|#  |\r 50%|## |\r100%|###|\r\n', '100%|###|'],
  ['1/2 [=>.]\b\b\b\b\b\b\b\b\b\r2/2 [===] ok!\b', '2/2 [===] ok!'],
  ['a\0b \u202egnp.exe', 'a<U+0000>b <U+202E>gnp.exe'],
  ['    indented\twith  gaps <b>&amp;'],
  [TRACEBACK],
  [JSON.stringify({ level: 'error', msg: 'crashed', stack: TRACEBACK }), `crashed stack=${TRACEBACK}`],
]

const open = (page, server, params) => page.goto(`${server.url}/?${new URLSearchParams(params)}`)

export default {
  async 'rows show what was written'({ page, server }) {
    await server.push([{ stream: { app: 'odd' }, values: makeEntries(LINES.length, (i) => LINES[i][0]) }])
    await open(page, server, { query: '{app="odd"}' })
    await waitVisible(rows(page, 'refund'))
    const texts = await page.locator('[aria-label=Lines] [role=listitem] .text').allInnerTexts()
    deepStrictEqual(
      texts.reverse(),
      LINES.map(([line, text = line]) => text),
    )
    await rows(page, '100%').locator('.time').click()
    strictEqual(await page.locator('.message').innerText(), ' 10%|#  |\n 50%|## |\n100%|###|')
    await screenshot(page, 'lines')
    await rows(page, 'crashed').locator('.time').click()
    await screenshot(page, 'expanded')
    await checkAccessibility(page)
    await page.setViewportSize({ width: 420, height: 800 })
    await page.reload()
    await waitVisible(rows(page, 'crashed'))
    await screenshot(page, 'narrow')
    await checkAccessibility(page)
  },

  async 'terminal colors are applied and readable'({ page, server }) {
    const swatches = (codes) => codes.map((code) => `\x1b[${code}mab\x1b[0m`).join(' ')
    const range = (length, code) => Array.from({ length }, (_, i) => code(i))
    const lines = [
      swatches([30, 40, 90, 100].flatMap((base) => range(8, (i) => base + i))),
      swatches(range(37, (i) => `38;5;${i * 7}`)),
      swatches([
        '38;2;255;255;255',
        '38:2::0:0:0',
        '31;41',
        '7',
        '7;33',
        '2',
        '48;2;119;119;119',
        '38;5;999',
        '38',
      ]),
      '\x1b[1;31mred\x1b[22;32mgreen\x1b[39m plain',
    ]
    await server.push([{ stream: { app: 'colors' }, values: makeEntries(lines.length, (i) => lines[i]) }])
    await open(page, server, { query: '{app="colors"}', at: START })
    const style = (text) =>
      page.getByText(text, { exact: true }).evaluate((span) => {
        const { color, fontWeight } = getComputedStyle(span)
        const [red, green] = color.match(/\d+/g).map(Number)
        return `${red > green ? 'red' : 'green'} ${fontWeight}`
      })
    deepStrictEqual([await style('red'), await style('green')], ['red 700', 'green 400'])
    await screenshot(page, 'colors')
    await checkAccessibility(page)
    await search(page, '{app="colors"} | decolorize |= "redgr"')
    await waitVisible(page.locator('mark', { hasText: 'redgr' }))
  },

  async 'a match in an overwritten line stays visible'({ page, server }) {
    await server.push([{ stream: { app: 'bar' }, values: makeEntries(1, () => '1%\rloss is nan\r2%\r3%') }])
    await open(page, server, { query: '{app="bar"} |= "nan"' })
    strictEqual(await page.locator('.row .text').innerText(), 'loss is nan\n3%')
  },

  async 'long entries keep both ends'({ page, server }) {
    const line = Array.from({ length: 100 }, (_, i) => `frame ${i}.`).join('\n')
    await server.push([{ stream: { app: 'tall' }, values: makeEntries(1, () => line) }])
    await open(page, server, { query: '{app="tall"}' })
    await rows(page, /frame 0\.[^]*80 more lines[^]*frame 99\./)
      .locator('.time')
      .click()
    strictEqual(await page.locator('.message').innerText(), line)
  },

  async 'names can be told apart'({ page, server }) {
    const pods = [0, 1].map((rank) => `llama-finetune-sweep-2026-learning-rate-worker-${rank}`)
    await server.push(pods.map((pod) => ({ stream: { app: 'pods', pod }, values: makeEntries(1, () => 'step') })))
    await open(page, server, { query: '{app="pods"}' })
    await waitVisible(rows(page, 'worker-1'))
    await waitVisible(rows(page, 'worker-0'))
    const isClipped = (cells) => cells.some((cell) => cell.scrollWidth > cell.clientWidth)
    expect(!(await page.locator('.source').evaluateAll(isClipped)), 'no name is clipped')

    const { planShortening, shorten } = await importSources('shorten')
    for (const at of [0, 20, 50, 100]) {
      const names = ['1', '2'].map((digit) => 'x'.repeat(at) + digit + 'y'.repeat(100 - at))
      const [first, second] = names.map((name) => shorten(name, planShortening(names, 30)))
      expect(first !== second && first.length <= 30, `${first} and ${second} differ`)
    }
  },

  async 'long ranges show dates, and the histogram has a scale'({ page, server }) {
    await open(page, server, { query: '{app="shop"}', from: 'now-7d', to: 'now' })
    await waitVisible(page.locator('.row .time', { hasText: /^\d{4}-\d\d-\d\d \d\d:/ }))
    await waitVisible(page.locator('.axis span', { hasText: /^\d+ [A-Z][a-z]{2}( \d{4})?$/ }))
    await waitVisible(page.getByText('500 lines'))
    await waitVisible(page.getByText('2 h per bar'))
    const [top, , bottom] = (await page.locator('.scale span').allInnerTexts()).map(Number)
    expect(top >= 250 && top <= 600 && bottom === 0, `the scale from ${bottom} to ${top} fits the highest bar`)
    await screenshot(page, 'week')
  },

  async 'menus, dialogs and messages are accessible'({ page, server }) {
    await open(page, server, { query: '{app="mail"} |= "bounce"' })
    await waitVisible(page.locator('.cm-editor'))
    for (const name of [/^Time range/, /^View/, /^Share/, 'Help']) {
      await page.getByRole('button', { name }).click()
      await checkAccessibility(page)
      await page.keyboard.press('Escape')
    }
    const views = [
      [{ query: '{app="shop"} |= ' }, 'parse error'],
      [{ query: '{app="absent"}' }, 'No stream in this time range matches'],
      [{ query: 'sum by (service_name) (count_over_time({app=~"sh.p"}[1m]))' }, 'shop'],
      [{ tab: 'status' }, 'Ingestion'],
      [{ tab: 'alerts' }, 'No alerting rules'],
    ]
    for (const [params, text] of views) {
      await open(page, server, params)
      await waitVisible(page.getByText(text))
      await checkAccessibility(page)
    }
  },

  async 'the welcome screen and the tenant form are accessible'({ page }) {
    const server = await Server.start('tenants', 'auth_enabled: true')
    const intercepted = new Promise((resolve) => page.route(/v1\/(query_range|entries)\?/, resolve, { times: 1 }))
    await page.goto(server.url)
    const routeWithoutTenant = await intercepted
    await page.getByLabel('Tenant').fill('team')
    await checkAccessibility(page)
    await page.getByRole('button', { name: 'Show logs' }).click()
    await waitVisible(page.getByText('ready to receive logs'))
    // A late refusal must not bring the form back.
    await routeWithoutTenant.continue()
    await checkAccessibility(page)
    await server.stop()
    await waitVisible(page.getByText('Cannot reach the server'))
    await checkAccessibility(page)
  },
}
