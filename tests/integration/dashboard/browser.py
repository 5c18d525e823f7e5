"""Drives a headless Chromium through chromedriver, with the WebDriver protocol."""

import base64
import ctypes
import json
import os
import re
import subprocess
import tempfile
import urllib.request

KEYS = {"Tab": "\ue004", "Enter": "\ue007"}
OPTIONS = [
    "--headless=new",
    "--disable-dev-shm-usage",
    "--hide-scrollbars",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]
if os.geteuid() == 0:  # Chromium does not start with a sandbox then
    OPTIONS.append("--no-sandbox")
PR_CAPBSET_DROP, CAP_SYS_NICE = 24, 23


def stay_polite():
    """Runs in a new process. If root starts Chromium, it would run before all other programs."""
    ctypes.CDLL(None).prctl(PR_CAPBSET_DROP, CAP_SYS_NICE, 0, 0, 0)


class Browser:
    """`with Browser() as browser:` starts a browser, and ends it."""

    def __init__(self):
        self.folder = tempfile.TemporaryDirectory(prefix="gradfold-", ignore_cleanup_errors=True)
        self.driver = subprocess.Popen(
            ["chromedriver", "--port=0"],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            preexec_fn=stay_polite,
        )
        self.url, self.session = None, ""

    def __enter__(self):
        found = None
        while not found:
            line = self.driver.stdout.readline()
            if not line:
                raise AssertionError("chromedriver does not start")
            found = re.search(r"started successfully on port (\d+)", line)
        self.url = f"http://127.0.0.1:{found[1]}/session"
        answer = self.call(
            "POST",
            "",
            capabilities={
                "alwaysMatch": {
                    "goog:chromeOptions": {
                        "args": [*OPTIONS, f"--user-data-dir={self.folder.name}"]
                    },
                    "goog:loggingPrefs": {"browser": "ALL", "performance": "ALL"},
                }
            },
        )
        self.session = f"/{answer['sessionId']}"
        return self

    def __exit__(self, *_):
        try:
            if self.session:
                self.call("DELETE", "")
        finally:
            self.driver.terminate()
            self.driver.wait()
            self.driver.stdout.close()
            self.folder.cleanup()

    def call(self, method, path, **body):
        request = urllib.request.Request(
            self.url + self.session + path,
            method=method,
            data=json.dumps(body).encode() if method == "POST" else None,
        )
        try:
            with urllib.request.urlopen(request, timeout=120) as answer:
                return json.load(answer)["value"]
        except urllib.error.HTTPError as error:
            raise AssertionError(json.load(error)["value"]["message"]) from None

    def devtools(self, command, **parameters):
        """Runs a command of the Chrome DevTools Protocol."""
        return self.call("POST", "/goog/cdp/execute", cmd=command, params=parameters)

    def open(self, url):
        """Loads the page anew, also if only the part after # is another one."""
        self.call("POST", "/url", url="about:blank")
        self.call("POST", "/url", url=url)

    def run(self, script, *arguments):
        """Runs JavaScript and returns what it returns."""
        return self.call("POST", "/execute/sync", script=script, args=arguments)

    def text(self, selector="body"):
        """Returns the visible text of the first element, or "" if there is none."""
        return self.run("return document.querySelector(arguments[0])?.innerText ?? ''", selector)

    def press(self, key):
        self.call(
            "POST",
            "/actions",
            actions=[
                {
                    "type": "key",
                    "id": "keyboard",
                    "actions": [
                        {"type": "keyDown", "value": KEYS[key]},
                        {"type": "keyUp", "value": KEYS[key]},
                    ],
                }
            ],
        )

    def log(self, kind):
        """Returns the new entries of a log: "browser" is the console, "performance" the network."""
        return self.call("POST", "/se/log", type=kind)

    def look(self, width, height=900, dark=False):
        """Sets the size of the window in CSS pixels, and the colours that the user prefers."""
        self.devtools(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=False,
        )
        self.devtools(
            "Emulation.setEmulatedMedia",
            features=[{"name": "prefers-color-scheme", "value": "dark" if dark else "light"}],
        )

    def picture(self, path, **clip):
        """Writes a picture of the whole page, or of a part of it."""
        size = self.devtools("Page.getLayoutMetrics")["cssContentSize"]
        shot = self.devtools(
            "Page.captureScreenshot", captureBeyondViewport=True, clip={**size, "scale": 1, **clip}
        )
        with open(path, "wb") as file:
            file.write(base64.b64decode(shot["data"]))
