// Servers, assertions and page helpers that the browser tests share.
import { spawn } from 'node:child_process'
import { mkdirSync, mkdtempSync, writeFileSync } from 'node:fs'
import { createServer } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import axe from 'axe-core'
import { build } from 'esbuild'

export const binary = process.argv[2]
export const tempDir = mkdtempSync(join(tmpdir(), 'skald-ui-'))

const freePort = () =>
  new Promise((resolve) => {
    const server = createServer().listen(0, '127.0.0.1', () => {
      const { port } = server.address()
      server.close(() => resolve(port))
    })
  })

/** A Skald process with its own data directory. */
export class Server {
  /** The servers that have not been closed. The runner closes those that a test leaves behind. */
  static open = new Set()

  static async start(name, config = '', command = 'serve') {
    const server = new Server()
    server.command = command
    const directory = mkdtempSync(join(tempDir, `${name}-`))
    server.dataDir = join(directory, 'data')
    server.config = join(directory, 'config.yaml')
    server.port = await freePort()
    server.url = `http://127.0.0.1:${server.port}`
    writeFileSync(server.config, config)
    Server.open.add(server)
    await server.run()
    if (process.env.SOURCES) {
      const port = await freePort()
      server.devServer = spawn('node', ['dev.mjs', port, server.url], { stdio: 'ignore' })
      server.url = `http://127.0.0.1:${port}`
      await server.waitUntilReady()
    }
    return server
  }

  async run() {
    const listen = ['--listen', `127.0.0.1:${this.port}`, '--data', this.dataDir, '--config.file', this.config]
    this.process = spawn(binary, [this.command, ...listen], { stdio: 'ignore' })
    await this.waitUntilReady()
  }

  async waitUntilReady() {
    for (let attempt = 0; attempt < 300; attempt++) {
      if ((await fetch(`${this.url}/ready`).catch(() => undefined))?.ok) return
      await sleep(100)
    }
    throw new Error('timed out waiting for the server to become ready')
  }

  async close() {
    Server.open.delete(this)
    await this.stop()
    this.devServer?.kill()
  }

  async stop() {
    if (this.process.exitCode !== null || this.process.signalCode !== null) return
    const exited = new Promise((resolve) => this.process.on('exit', resolve))
    this.process.kill()
    await exited
  }

  async push(streams, headers = {}) {
    const body = JSON.stringify({ streams })
    const response = await fetch(`${this.url}/loki/api/v1/push`, {
      method: 'POST',
      headers: { 'Content-Type': 'application/json', ...this.headers, ...headers },
      body,
    })
    if (!response.ok) throw new Error(`push failed: ${response.status} ${await response.text()}`)
  }
}

/** Ten minutes before the tests of the current file began. */
export let START
/** Keeps entries from drifting out of relative time ranges, however long the earlier files took. */
export const resetStart = () => (START = BigInt(Date.now()) * 1_000_000n - 600_000_000_000n)
/** Returns `count` entries that are `interval` nanoseconds apart. */
export const makeEntries = (count, line, interval = 1_000_000n, start = START) =>
  Array.from({ length: count }, (_, i) => [String(start + BigInt(i) * interval), line(i)])

export function expect(condition, expectation) {
  if (!condition) throw new Error(`assertion failed: ${expectation}`)
}

export const search = async (page, text) => {
  await page.locator('.search').click()
  await page.keyboard.press('ControlOrMeta+a')
  await page.keyboard.insertText(text)
  await page.keyboard.press('Escape')
  await page.locator('.search').click()
  await page.keyboard.press('Control+Enter')
}
export const pageLink = (page, name) => page.getByRole('navigation', { name: 'Pages' }).getByRole('link', { name })
export const rows = (page, text) => page.locator('.row', { hasText: text })
export const waitVisible = (locator) => locator.first().waitFor({ timeout: 15_000 })

/** Imports the exports of modules in src/ that do not need a browser. */
export async function importSources(...names) {
  const stdin = { contents: names.map((name) => `export * from './${name}'`).join('\n'), resolveDir: 'src' }
  const { outputFiles } = await build({ stdin, bundle: true, format: 'esm', write: false })
  const path = join(mkdtempSync(join(tempDir, 'sources-')), 'bundle.mjs')
  writeFileSync(path, outputFiles[0].contents)
  return import(path)
}

/** Calls `visit` with the page in the light theme and in the dark theme. */
async function inBothThemes(page, visit) {
  for (const colorScheme of ['dark', 'light']) {
    await page.emulateMedia({ colorScheme })
    // Colors are between the themes during a transition.
    await page.evaluate(() => {
      for (const animation of document.getAnimations()) if (animation instanceof CSSTransition) animation.finish()
    })
    await visit(colorScheme)
  }
}

/** Fails if axe-core finds a violation in either theme. */
export async function checkAccessibility(page) {
  // The content security policy blocks script elements, but not evaluation through the debugging protocol.
  await page.evaluate(axe.source)
  await inBothThemes(page, async (theme) => {
    const { violations } = await page.evaluate(() => axe.run({ preload: false, resultTypes: ['violations'] }))
    const describe = ({ id, nodes }) =>
      `\n  ${id} (${nodes.length}): ${nodes[0].html.slice(0, 200)}\n    ${nodes[0].failureSummary}`
    expect(!violations.length, `no accessibility violations in the ${theme} theme:${violations.map(describe)}`)
  })
}

/** Saves `NAME-light.png` and `NAME-dark.png` in the directory $SCREENSHOTS, if that is set. */
export async function screenshot(page, name) {
  const directory = process.env.SCREENSHOTS
  if (!directory) return
  mkdirSync(directory, { recursive: true })
  await inBothThemes(page, (theme) => page.screenshot({ path: join(directory, `${name}-${theme}.png`) }))
}

const MAX_ACTIONS = 3

/**
 * Opens the start page and returns a function that performs one user action: a click, a drag, or a typed search.
 * It fails if the task takes more than three.
 *
 *     const act = await startTask(page, server)
 *     await act(() => pageLink(page, 'Runs').click())
 */
export async function startTask(page, server) {
  await page.goto(server.url)
  let actions = 0
  return (action) => {
    expect(++actions <= MAX_ACTIONS, `the task takes at most ${MAX_ACTIONS} actions`)
    return action()
  }
}

/** Reloads `url` until `locator` is visible. The demo needs a while to load its history. */
export async function reloadUntil(page, url, locator) {
  for (let attempt = 0; ; attempt++) {
    await page.goto(url)
    if (
      await locator
        .first()
        .waitFor({ timeout: 3000 + 500 * attempt })
        .then(
          () => true,
          () => false,
        )
    )
      return
    expect(attempt < 40, `${url} shows ${locator}`)
  }
}
