"""What a user does and sees in the web UI."""

from pathlib import Path

from playwright.sync_api import expect


def cell(page, text):
    return page.get_by_role("gridcell", name=text, exact=True)


def click(page, button):
    page.get_by_role("button", name=button, exact=True).click()


def choose(page, label, option):
    page.get_by_role("combobox", name=label).click()
    page.get_by_role("option", name=option, exact=True).click()
    expect(page.get_by_role("listbox")).to_be_hidden()


def table_link(page, name):
    links = page.get_by_role("navigation", name="Tables").get_by_role("link")
    return links.filter(has=page.get_by_text(name, exact=True))


def open_table(page, name):
    table_link(page, name).click()
    expect(page.get_by_role("heading", name=name, exact=True)).to_be_visible()


def open_tab(page, title):
    page.get_by_role("tab", name=title).click()


def shown(page, text):
    return page.get_by_text(text).filter(visible=True).first


def statistic(page, title):
    return page.get_by_role("group", name=title, exact=True)


def expect_first_row(page, column, text):
    expect(page.locator(f'[row-index="0"] [col-id="{column}"]:visible')).to_have_text(text)


def edit(page, old, new):
    cell(page, old).dblclick()
    page.keyboard.press("Control+a")
    page.keyboard.type(new)
    page.keyboard.press("Enter")


def save(page):
    click(page, "Save")
    expect(shown(page, "unsaved change")).to_be_hidden()
    expect(page.locator(".cell-edited")).to_have_count(0)


def select_row(page, text):
    page.get_by_role("row").filter(has=cell(page, text)).get_by_role("checkbox").click()


def download(page, choice):
    page.locator(".q-btn-dropdown:visible", has_text="Download").click()
    with page.expect_download() as started:
        page.get_by_text(choice, exact=True).click()
    return started.value.suggested_filename, Path(started.value.path()).read_bytes()


def change_schema(page, title):
    page.locator(".q-btn-dropdown:visible", has_text="Change").click()
    page.get_by_text(title, exact=True).filter(visible=True).click()


def write_sql(page, sql):
    # `fill` selects through the DOM, and the editor drops that selection when its language has loaded.
    page.locator(".cm-content:visible").press("Control+a")
    page.keyboard.press("Delete")
    page.keyboard.insert_text(sql)
    expect(page.locator(".cm-content")).to_have_text(sql)


def run_sql(page, sql):
    write_sql(page, sql)
    page.keyboard.press("Control+Enter")


def create_token(page, name, scope):
    click(page, "Create token")
    page.get_by_label("Name", exact=True).fill(name)
    choose(page, "Scope", scope)
    page.get_by_label("Days until it expires").fill("30")
    click(page, "Create")
    page.context.grant_permissions(["clipboard-read"])
    click(page, "Copy the token")
    token = page.evaluate("navigator.clipboard.readText()")
    assert token == page.get_by_text("raylite_").inner_text()
    click(page, "Done")
    expect(page.get_by_role("listitem").filter(has_text=name)).to_contain_text("valid until")
    assert token not in page.content()
    return token
