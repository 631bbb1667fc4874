"""Creates the shop's tables, with ten copies of one book."""

from collections.abc import Sequence

from django.db import migrations, models
from django.db.migrations.operations.base import Operation


class Migration(migrations.Migration):
    operations: Sequence[Operation] = [
        migrations.CreateModel(
            "Book", [("title", models.TextField(primary_key=True, serialize=False)), ("copies", models.IntegerField())]
        ),
        migrations.CreateModel(
            "Order",
            [
                ("name", models.TextField(primary_key=True, serialize=False)),
                ("status", models.TextField(default="placed")),
            ],
        ),
        migrations.RunSQL("INSERT INTO django_shop_book VALUES ('Middlemarch', 10)"),
    ]
