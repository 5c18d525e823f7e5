"""Drives a headless Chromium with Selenium."""

import base64
import ctypes
import os
import shutil

import pytest
from server import SCALE

webdriver = pytest.importorskip("selenium.webdriver")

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
    """Keeps Chromium from raising its priority above all other programs, which root may do."""
    ctypes.CDLL(None).prctl(PR_CAPBSET_DROP, CAP_SYS_NICE, 0, 0, 0)


class Browser:
    """`with Browser() as browser:` starts a browser, and ends it."""

    def __enter__(self):
        options = webdriver.ChromeOptions()
        for argument in OPTIONS:
            options.add_argument(argument)
        options.set_capability("goog:loggingPrefs", {"browser": "ALL", "performance": "ALL"})
        stay_polite()
        self.driver = webdriver.Chrome(
            options=options, service=webdriver.chrome.service.Service(shutil.which("chromedriver"))
        )
        self.driver.set_script_timeout(30 * SCALE)
        return self

    def __exit__(self, *_):
        self.driver.quit()

    def devtools(self, command, **parameters):
        """Runs a command of the Chrome DevTools Protocol."""
        return self.driver.execute_cdp_cmd(command, parameters)

    def open(self, url):
        """Loads the page anew, also if only the part after # is another one."""
        self.driver.get("about:blank")
        self.driver.get(url)

    def run(self, script, *arguments):
        """Runs JavaScript and returns what it returns."""
        return self.driver.execute_script(script, *arguments)

    def text(self, selector="body"):
        """Returns the visible text of the first element, or "" if there is none."""
        return self.run("return document.querySelector(arguments[0])?.innerText ?? ''", selector)

    def press(self, key):
        webdriver.ActionChains(self.driver).send_keys(
            getattr(webdriver.Keys, key.upper())
        ).perform()

    def type(self, text):
        webdriver.ActionChains(self.driver).send_keys(text).perform()

    def hover(self, selector):
        element = self.driver.find_element("css selector", selector)
        webdriver.ActionChains(self.driver).move_to_element(element).perform()

    def log(self, kind):
        """Returns the new entries of a log: "browser" is the console, "performance" the network."""
        return self.driver.get_log(kind)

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
